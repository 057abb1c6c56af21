"""Publish each weight folder that slime writes, and make its engines wait for their host's copy.

`publish_weights` is slime's post-write hook. `wait_for_weights` is the pre-read hook of slime's patched SGLang, for
hosts that run `patchswarm write-deltas`. docs/frameworks/slime.md and docs/reference/frameworks.md list the flags.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

from ..errors import BadInputError
from ..ipc.engine_settings import SETTINGS
from ..ipc.errors import (
    BarrierTimeoutError,
    LocalError,
    UnavailableError,
    UnknownRouteError,
    UnknownStreamError,
    VersionNotReadyError,
)
from ..ipc.schemas import PublishResult, StreamState
from ..trainer.file_filter import files_below, is_delta
from ..trainer.publisher import Publisher, declarer_of, patience_of
from ..trainer.retry import Attempts
from ..trainer.slime.exporter import why_not_current
from ..trainer.slime.format import folder_name, number_of
from ..trainer.slime.reader import applied
from .framework_http import protect_engines
from .host_settings import VARIABLE, declare
from .releases import warn_if_untested
from .settings import FORMATS, Settings, formats_of, global_rank, publisher_for, setting_of, settings_of, wait_s
from .shard_updater import Framework, install
from .slime_log import StepLog
from .slime_settings import changed_engine_options, check_known

_POLL_S: Final = 0.05
_GOSSIP_S: Final = 16.0
"""A host that has heard nothing for this long is offline."""
_RECOVERING: Final = (StreamState.FETCHING, StreamState.REBUILDING, StreamState.VERIFYING, StreamState.BEHIND)
_TRACKER: Final = "latest_checkpointed_iteration.txt"
_LOG: Final = logging.getLogger("patchswarm")
_HOSTS_SETTINGS: Final = (
    "quantization",
    "rl_on_policy_target",
    "true_on_policy_contract",
    "enable_fp32_moe_router",
    "enable_prefill_only_deterministic_inference",
    "chat_template",
)
"""Options of SGLang and its forks that change what it samples, but cannot be declared."""
_IMPLIED: Final = {
    "fp16": ("dtype", "float16"),
    "use_rollout_routing_replay": ("enable_return_routed_experts", True),
    "use_rollout_indexer_replay": ("enable_return_indexer_topk", True),
}
_SLIME: Final = Framework("slime", "update_weight_from_disk_delta", ("update_weight_mode", "delta"), False)
_MILES: Final = Framework(
    "miles", "update_weight_from_distributed.delta", ("update_weight_transfer_mode", "disk-delta"), True
)


def publish_from_shards(args: Any) -> None:
    """Make each weight update publish from every rank's shards. Name it in `--custom-megatron-init-path`.

    No weight folder is written. The first update is labelled weight_v000001. Raises BadInputError if no stream is
    named, or the run is not in delta mode.
    """
    framework, settings = _framework_of(args), settings_of(args)
    step_log = cache(lambda: StepLog.of(framework.name, partial(_publisher, args, Path(args.hf_checkpoint))))

    def publish(shards: Mapping[str, Any], number: int) -> PublishResult:
        log = step_log()
        publisher = log.publisher
        # A new updater in the same process counts from 1 again.
        is_first, previous = (log.number is None or number <= log.number) and global_rank() == 0, None
        version = publisher.publish_model(shards, label=folder_name(number))
        assert publisher.last is not None
        log.published(number)
        if is_first and version > 1:  # not before the publish, where the other ranks would time out in an outage
            with contextlib.suppress(LocalError):
                known = patience_of(publisher).call(partial(publisher.client.versions, publisher.last.stream))
                previous = next((number_of(each.label) for each in known if each.version < version), None)
            if previous is None or number <= previous:
                _announce_restart(settings, version)
        return publisher.last

    install(framework, args, publish)


def publish_weights(args: Any, version_dir: str, rollout_engines: Sequence[Any]) -> int | None:
    """Publish `version_dir` with its name as the label. Return the version's number on rank 0, and None elsewhere.

    In delta mode slime first passes the emptied parent directory. Then `args.hf_checkpoint` is published as
    weight_v000000, the base of the first delta. Raises the errors of `Publisher.publish`, and BarrierTimeoutError if
    most online hosts do not get a restarted run's first version within $PATCHSWARM_WAIT_S.
    """
    log = StepLog.of(_framework_of(args).name, partial(_publisher, args))
    if global_rank() != 0:
        return None
    settings = settings_of(args)
    protect_engines(args, rollout_engines)
    publisher, folder = log.publisher, Path(version_dir)
    if (publisher.stream, publisher.client.socket) != (settings.stream, settings.client().socket):
        publisher = _publisher(args)  # the user's own hook publishes to several streams, and only the first is logged
    previous = _latest_number(settings)
    is_base = number_of(folder.name) is None and not files_below(folder)
    if formats_of(publisher) and (is_base or is_delta(folder)):
        raise BadInputError("a delta folder cannot be published in formats", remedy="use the hook publish_from_shards")
    if is_base:
        base = str(args.hf_checkpoint)
        _warn_of_stale_base(args)
        version = publisher.publish(base, label=folder_name(0), base=settings.register_base)
    elif is_delta(folder):
        version, previous = _publish_delta(settings, publisher, folder), None  # a delta never begins a run
    else:
        version = publisher.publish(folder, label=folder.name)
    log.published(number_of(folder.name) or 0)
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


def _framework_of(args: Any) -> Framework:
    """Return the framework that has these arguments, and say if its release is untested. Raises BadInputError."""
    framework = _MILES if hasattr(args, _MILES.mode[0]) else _SLIME
    check_known(framework.name, args)
    if not str(getattr(args, "data_source_path", "")).startswith("patchswarm."):  # that hook runs first, and says it
        warn_if_untested(framework.name)
    return framework


def _publisher(args: Any, side_files: Path | None = None) -> Publisher:
    """Return a publisher that declares the settings with which the framework would start its own SGLang."""

    def given(name: str) -> Any:
        return getattr(args, name, None)

    settings = settings_of(args)
    publisher = Publisher(
        settings.stream,
        client=settings.client(),
        staging=settings.staging,
        side_files=side_files,
        formats=setting_of(args, FORMATS),
    )
    options = changed_engine_options(args) | {name: given(f"sglang_{name}") for name in _HOSTS_SETTINGS}
    for each in filter(None, (row.sglang for row in SETTINGS.values())):
        options[each.keyword] = os.environ.get(each.name) if each.is_variable else given(f"sglang_{each.keyword}")
    options.update(option for flag, option in _IMPLIED.items() if given(flag))
    declare(
        publisher,
        given("patchswarm_engine_settings"),
        {"logprobs_mode": "processed_logprobs", "matmul_fallback": options["enable_deterministic_inference"] or None},
        engine="sglang",
        engine_kwargs=options,
        opt_in=f"{VARIABLE}=1",
    )
    return publisher_for(publisher, awaits_copy=True)


def _warn_of_stale_base(args: Any) -> None:
    """Warn if a resumed run starts the hosts on old weights. Delta mode always starts from --hf-checkpoint."""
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

    with publisher.metrics.publishing(), contextlib.ExitStack() as stack:
        send = partial(client.publish, patience.read(apply), stream=stream, label=folder.name)
        send = partial(send, engine_settings=declarer_of(publisher).declaration)
        result = Attempts(patience, stream, None).publish(folder.name, lambda number: send(version=number))
        publisher.metrics.recorder()(result)
        return result.version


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
    """Block slime until the online hosts know the new run's first version: before that, old folders look current."""
    publisher = settings.publisher()
    try:
        # `Publisher.fleet` would repeat the warnings of the run's own publisher.
        hosts = patience_of(publisher).call(partial(publisher.client.fleet, settings.stream)).hosts
        if any(host.online and host.role != "publisher" for host in hosts):
            wait, first_s = partial(publisher.wait_fleet, version, until="committed"), min(_GOSSIP_S, wait_s())
            try:
                wait(timeout_s=first_s)
            except BarrierTimeoutError:  # by now, a host that cannot get the version has heard of it
                wait(hosts="most" if first_s == _GOSSIP_S else "all", timeout_s=wait_s() - first_s)
    except UnknownRouteError:  # a daemon of the first release has no barrier
        pass
