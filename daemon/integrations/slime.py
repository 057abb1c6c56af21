"""Publish each weight folder that slime writes, and make its engines wait for their host's copy.

`publish_weights` is slime's post-write hook. `wait_for_weights` is the pre-read hook of slime's patched SGLang, for
hosts that run `patchswarm write-deltas`. docs/frameworks/slime.md and docs/reference/frameworks.md list the flags.
"""

from __future__ import annotations

import contextlib
import logging
import shlex
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from ..client.errors import LocalError, UnknownRouteError, UnknownStreamError, VersionNotReadyError
from ..trainer.file_filter import files_below, is_delta
from ..trainer.publisher import Publisher
from ..trainer.slime.exporter import why_not_current
from ..trainer.slime.format import folder_name, number_of
from ..trainer.slime.reader import applied
from .settings import Settings, global_rank, settings_of, wait_s
from .shard_updater import Framework, install

_POLL_S: Final = 0.05
_TRACKER: Final = "latest_checkpointed_iteration.txt"
_LOG: Final = logging.getLogger("patchswarm")
_DETERMINISTIC: Final = "enable_deterministic_inference"
_RESULT_SETTINGS: Final = (
    "context_length",
    "dtype",
    _DETERMINISTIC,
    "enable_fp32_lm_head",
    "json_model_override_args",
    "kv_cache_dtype",
    "mamba_ssm_dtype",
    "quantization",
    "rl_on_policy_target",
)
"""Settings of SGLang that change what it samples, and that slime does not compare with an external engine's."""
_SLIME: Final = Framework("slime", "update_weight_from_disk_delta", ("update_weight_mode", "delta"), False)
_MILES: Final = Framework(
    "miles", "update_weight_from_distributed.delta", ("update_weight_transfer_mode", "disk-delta"), True
)


def publish_from_shards(args: Any) -> None:
    """Make each weight update publish from every rank's shards. Name it in `--custom-megatron-init-path`.

    No weight folder is written. The first update is labelled weight_v000001. Raises BadInputError if no stream is
    named, or the run is not in delta mode.
    """
    framework = _MILES if hasattr(args, _MILES.mode[0]) else _SLIME
    settings = settings_of(args)
    if global_rank() == 0:
        _warn_of_host_settings(args)

    def publish(publisher: Publisher, shards: Mapping[str, Any], number: int) -> None:
        is_first, previous = publisher.last is None and global_rank() == 0, None
        with contextlib.suppress(LocalError):  # the publish reports it, on every rank
            previous = _latest_number(settings) if is_first else None
        version = publisher.publish_model(shards, label=folder_name(number))
        if is_first and version > 1 and (previous is None or number <= previous):
            _announce_restart(settings, version)

    install(framework, args, publish)


def publish_weights(args: Any, version_dir: str, rollout_engines: Sequence[Any]) -> int | None:
    """Publish `version_dir` with its name as the label. Return the version's number on rank 0, and None elsewhere.

    In delta mode slime first passes the emptied parent directory. Then `args.hf_checkpoint` is published as
    weight_v000000, the base of the first delta. Raises the errors of `Publisher.publish`, and BarrierTimeoutError if an
    online host does not get a restarted run's first version within $PATCHSWARM_WAIT_S.
    """
    del rollout_engines  # slime notifies them
    if global_rank() != 0:
        return None
    settings = settings_of(args)
    folder = Path(version_dir)
    previous = _latest_number(settings)
    if number_of(folder.name) is None and not files_below(folder):
        base = str(args.hf_checkpoint)
        _warn_of_host_settings(args)
        _warn_of_stale_base(args)
        version = settings.publisher().publish(base, label=folder_name(0), base=settings.register_base)
    elif is_delta(folder):
        return _publish_delta(settings, folder)
    else:
        version = settings.publisher().publish(folder, label=folder.name)
    if previous and (number_of(folder.name) or 0) <= previous:
        _announce_restart(settings, version)
    return version


def wait_for_weights(source_dir: str, target_version: int) -> None:
    """Wait until `write-deltas` has written this run's `target_version` into `source_dir`.

    Raises VersionNotReadyError after $PATCHSWARM_WAIT_S, which fails the engine's /pull_weights.
    """
    folder = Path(source_dir) / folder_name(target_version)
    limit_s = wait_s()
    deadline = time.monotonic() + limit_s
    while problem := why_not_current(Path(source_dir), target_version):
        if time.monotonic() >= deadline:
            raise VersionNotReadyError(
                f"{folder} {problem} after {limit_s:g} s",
                remedy=f"check that 'patchswarm write-deltas {source_dir}' is running",
            )
        time.sleep(_POLL_S)


def _warn_of_host_settings(args: Any) -> None:
    """Compare the trainer's --sglang-… flags with the settings that slime has read from a host."""
    for engine in getattr(args, "rollout_external_engine_infos", None) or ():
        warn_of_differences(vars(args), engine.get("server_info", {}))


def warn_of_differences(flags: Mapping[str, Any], host: Mapping[str, Any]) -> None:
    """Log each of a trainer's --sglang-… flags that changes results and that a host's settings lack."""
    for name in _RESULT_SETTINGS:
        wanted, flag = flags.get(f"sglang_{name}"), name.replace("_", "-")
        if wanted not in (None, False, "auto", "{}") and wanted != host.get(name, wanted):
            option = f"--{flag}" if wanted is True else f"--{flag} {shlex.quote(str(wanted))}"
            _LOG.warning("--sglang-%s does not reach the rollout hosts: start SGLang with %s", flag, option)
    if host.get(_DETERMINISTIC) and not flags.get(f"sglang_{_DETERMINISTIC}", True):
        _LOG.warning(
            "a rollout host is deterministic and the trainer sends no seeds, so a prompt's samples will be equal: "
            "add --sglang-enable-deterministic-inference"
        )


def _warn_of_stale_base(args: Any) -> None:
    """Delta mode starts from --hf-checkpoint, whichever weights the trainer has loaded."""
    if getattr(args, "finetune", True):  # slime sets it unless --load has a checkpoint
        return
    with contextlib.suppress(OSError, ValueError, LookupError):  # a converted model has "release" there
        rollout = getattr(args, "ckpt_step", None) or int(Path(args.load, _TRACKER).read_text())
        export = (getattr(args, "save_hf", None) or "").format(rollout_id=rollout)
        if not export or Path(export).resolve() != Path(args.hf_checkpoint).resolve():
            _LOG.warning(
                "the trainer resumes after rollout %d, but the hosts serve %s until its next update: "
                "give --hf-checkpoint the --save-hf export of that rollout, or use publish_from_shards",
                rollout,
                args.hf_checkpoint,
            )


def _publish_delta(settings: Settings, folder: Path) -> int:
    client = settings.client()
    with applied(folder, client, settings.stream, settings.root()) as checkpoint:
        return client.publish(checkpoint, stream=settings.stream, label=folder.name).version


def _latest_number(settings: Settings) -> int | None:
    try:
        return number_of(settings.client().version(settings.stream).label)
    except VersionNotReadyError:  # a trainer node knows the versions, but holds none
        return next((number_of(each.label) for each in settings.client().versions(settings.stream)), None)
    except UnknownStreamError:
        return None


def _announce_restart(settings: Settings, version: int) -> None:
    """Hold slime until the online hosts have the new run's first version: before that, old folders look current."""
    client = settings.client()
    try:
        if any(host.online and host.role != "publisher" for host in client.fleet(settings.stream).hosts):
            client.wait_fleet(settings.stream, version, until="committed", timeout_s=wait_s())
    except UnknownRouteError:  # a daemon of the first release has no barrier
        pass
