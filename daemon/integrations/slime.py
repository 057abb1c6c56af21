"""Publish each weight folder that slime writes, and make its engines wait for their host's copy.

`publish_weights` is slime's post-write hook. `wait_for_weights` is the pre-read hook of slime's patched SGLang, for
hosts that run `patchswarm write-deltas`. docs/frameworks/slime.md lists the flags.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from ..client.errors import UnknownRouteError, UnknownStreamError, VersionNotReadyError
from ..trainer.file_filter import files_below, is_delta
from ..trainer.slime.exporter import why_not_current
from ..trainer.slime.format import folder_name, number_of
from ..trainer.slime.reader import applied
from .settings import Settings, global_rank, settings_of, wait_s

_POLL_S: Final = 0.05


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


def _publish_delta(settings: Settings, folder: Path) -> int:
    client = settings.client()
    with applied(folder, client, settings.stream, settings.root()) as checkpoint:
        return client.publish(checkpoint, stream=settings.stream, label=folder.name).version


def _latest_number(settings: Settings) -> int | None:
    try:
        return number_of(settings.client().version(settings.stream).label)
    except (UnknownStreamError, VersionNotReadyError):
        return None


def _announce_restart(settings: Settings, version: int) -> None:
    """Hold slime until the online hosts have the new run's first version: before that, old folders look current."""
    client = settings.client()
    try:
        if any(host.online and host.role != "publisher" for host in client.fleet(settings.stream).hosts):
            client.wait_fleet(settings.stream, version, until="committed", timeout_s=wait_s())
    except UnknownRouteError:  # a daemon of the first release has no barrier
        pass
