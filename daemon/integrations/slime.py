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
from functools import partial
from pathlib import Path
from typing import Any, Final

from ..client.errors import LocalError, UnavailableError, UnknownRouteError, UnknownStreamError, VersionNotReadyError
from ..client.schemas import StreamState
from ..trainer.file_filter import files_below, is_delta
from ..trainer.publisher import Publisher, patience_of
from ..trainer.retry import Attempts
from ..trainer.slime.exporter import why_not_current
from ..trainer.slime.format import folder_name, number_of
from ..trainer.slime.reader import applied
from .framework_http import protect_engines
from .settings import Settings, global_rank, publisher_for, settings_of, wait_s
from .shard_updater import Framework, install

_POLL_S: Final = 0.05
_RECOVERING: Final = (StreamState.FETCHING, StreamState.REBUILDING, StreamState.VERIFYING, StreamState.BEHIND)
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
        version = publisher.publish_model(shards, label=folder_name(number))
        if is_first and version > 1:  # not before the publish, where the other ranks would time out in an outage
            with contextlib.suppress(LocalError):
                known = patience_of(publisher).call(partial(publisher.client.versions, publisher.stream))
                previous = next((number_of(each.label) for each in known if each.version < version), None)
            if previous is None or number <= previous:
                _announce_restart(settings, version)

    install(framework, args, publish)


def publish_weights(args: Any, version_dir: str, rollout_engines: Sequence[Any]) -> int | None:
    """Publish `version_dir` with its name as the label. Return the version's number on rank 0, and None elsewhere.

    In delta mode slime first passes the emptied parent directory. Then `args.hf_checkpoint` is published as
    weight_v000000, the base of the first delta. Raises the errors of `Publisher.publish`, and BarrierTimeoutError if an
    online host does not get a restarted run's first version within $PATCHSWARM_WAIT_S.
    """
    if global_rank() != 0:
        return None
    settings = settings_of(args)
    protect_engines(args, rollout_engines)
    publisher, folder = publisher_for(settings.publisher(), awaits_copy=True), Path(version_dir)
    previous = _latest_number(settings)
    if number_of(folder.name) is None and not files_below(folder):
        base = str(args.hf_checkpoint)
        _warn_of_host_settings(args)
        _warn_of_stale_base(args)
        version = publisher.publish(base, label=folder_name(0), base=settings.register_base)
    elif is_delta(folder):
        return _publish_delta(settings, publisher, folder)
    else:
        version = publisher.publish(folder, label=folder.name)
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


def _publish_delta(settings: Settings, publisher: Publisher, folder: Path) -> int:
    client, patience, stream = publisher.client, patience_of(publisher), settings.stream

    def apply() -> Path:
        patience.require_caught_up()
        with contextlib.suppress(UnknownStreamError):  # `applied` says what to do
            if (state := client.status(stream).state) in _RECOVERING and patience.limit_s > 0:
                raise UnavailableError(f"the version that {folder.name} builds on is not here yet ({state})")
        return stack.enter_context(applied(folder, client, stream, settings.root()))

    with contextlib.ExitStack() as stack:
        send = partial(client.publish, patience.read(apply), stream=stream, label=folder.name)
        return Attempts(patience, stream, None).publish(folder.name, lambda number: send(version=number)).version


def _latest_number(settings: Settings) -> int | None:
    patience = patience_of(settings.publisher())

    def ask() -> int | None:
        patience.require_caught_up()
        try:
            return number_of(patience.client.version(settings.stream).label)
        except VersionNotReadyError:  # a trainer node knows the versions, but holds none
            return next((number_of(each.label) for each in patience.client.versions(settings.stream)), None)
        except UnknownStreamError:
            return None

    return patience.call(ask)


def _announce_restart(settings: Settings, version: int) -> None:
    """Hold slime until the online hosts have the new run's first version: before that, old folders look current."""
    publisher = settings.publisher()
    try:
        if any(host.online and host.role != "publisher" for host in publisher.fleet().hosts):
            publisher.wait_fleet(version, until="committed", timeout_s=wait_s())
    except UnknownRouteError:  # a daemon of the first release has no barrier
        pass
