"""Register patchswarm with verl, if that is installed. docs/frameworks/verl.md has the commands.

The rollout backend "patchswarm", in `verl_backend`, generates on a fleet outside Ray. The checkpoint engine
"patchswarm", in this module, carries weight updates to verl's own rollout replicas through their hosts' daemons.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import json
import sys
from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

from ...storage import lookup
from ..client.client import Client
from ..ipc.errors import LocalError, UnknownStreamError, VersionNotReadyError
from ..ipc.schemas import VersionInfo
from ..trainer.export.precision import is_auto, tensors_in
from ..trainer.export.side_files import CONFIG, local_copy
from ..trainer.metrics import PREFIX
from ..trainer.publisher import Publisher, patience_of
from ..trainer.tensors.arrays import PIECE_BYTES
from .patching import require
from .releases import warn_if_untested
from .settings import publisher_for, settings_of, wait_s
from .verl_backend.tracking import unlogged

BACKEND: Final = "patchswarm"
_ROLLOUT: Final = f"{__package__}.verl_backend.backend"
_OF_GATEWAYS: Final = frozenset(PREFIX + name for name in ("serving_hosts", "served_seconds", "served_version"))

Order = tuple[int, int]
"""(epoch, version)."""

T = TypeVar("T")


class PatchswarmCheckpointEngine:
    """A verl CheckpointEngine. Actor rank 0 (`is_master`) publishes, and each rollout worker reads its local copy.

    An update calls prepare, build_topology and init_process_group, which share the latest version so far. Then
    send_weights and receive_weights run concurrently, and finalize ends it.

    The keyword arguments come from `engine_kwargs.patchswarm`, and most are those of `Publisher` and its `publish`.
    `side_files` may be the ID of a cached Hugging Face model. `device` is where received tensors go, by default the
    worker's accelerator. `timeout_s` limits the wait for a version, by default to $PATCHSWARM_WAIT_S plus the time for
    which the master waits out an outage.
    """

    # What verl's manager and workers ask of a checkpoint engine. An update ends once the replicas have loaded it.
    wire_format = "named_tensors"
    support_publish_weights = False
    send_weights_takes_engine = False
    needs_rollout_layout = False

    def __init__(
        self,
        bucket_size: int,
        *,
        is_master: bool = False,
        stream: str | None = None,
        socket: str | None = None,
        staging: str | None = None,
        side_files: str | None = None,
        dtype: Any = None,
        keep: Sequence[str] = (),
        layout_change: bool = False,
        retry_s: float | None = None,
        device: str | None = None,
        timeout_s: float | None = None,
    ) -> None:
        self.is_master = is_master
        if is_master:
            warn_if_untested("verl")
        self._stream = stream or settings_of().stream
        self._client = Client(socket)
        base = local_copy(str(side_files)) if side_files else None
        self._publisher = Publisher(
            self._stream,
            client=self._client,
            staging=staging,
            side_files=base or side_files,
            piece_bytes=min(bucket_size, PIECE_BYTES),  # two pieces are pinned, and verl's bucket is 2 GiB
            retry_s=retry_s,
        )
        self._options: dict[str, Any] = {"dtype": dtype, "keep": keep, "layout_change": layout_change}
        self._tied = _tied_copies(base) if base and is_master and is_auto(dtype) else set()
        self._patience = patience_of(publisher_for(self._publisher, awaits_copy=True))
        self._device = device
        self._timeout_s = wait_s() + self._patience.limit_s if timeout_s is None else timeout_s
        self._after: Order | None = None

    def prepare(self) -> dict[str, Any]:
        """Return this worker's metadata: on the master, the latest version so far."""
        if not self.is_master:
            return {}
        try:
            self._patience.call(self._patience.require_caught_up)
            status = self._patience.call(lambda: self._client.status(self._stream))
        except UnknownStreamError:
            return {"after": None}
        newest = status.head or status.current  # a trainer node holds no version
        return {"after": newest and (newest.epoch, newest.version)}

    @classmethod
    def build_topology(
        cls, actor_wg_world_size: int, rollout_world_size: int, metadata: list[dict[str, Any]]
    ) -> tuple[dict[str, list[Any]], dict[str, list[Any]]]:
        """Return each worker's arguments for `init_process_group`. Raises LocalError unless there is one master."""
        if _verl_module("utils.tracking"):  # only this method runs in the process that logs
            unlogged()
        told = [each["after"] for each in metadata if "after" in each]
        if len(told) != 1:
            raise LocalError(
                f"{len(told)} of {len(metadata)} verl workers are masters", remedy="set is_master only on actor rank 0"
            )
        return {"after": told * actor_wg_world_size}, {"after": told * rollout_world_size}

    def init_process_group(self, after: Order | None) -> None:
        """Remember the version that the update must follow. There is no process group."""
        self._after = None if after is None else (after[0], after[1])

    def set_rollout_layout(self, layout: Any) -> None:
        """Do nothing: each rollout worker gets whole tensors."""

    def finalize(self) -> None:
        """End an update."""
        self._after = None

    async def send_weights(
        self, weights: Iterable[tuple[str, Any]] | AsyncIterable[tuple[str, Any]], global_steps: int | None = None
    ) -> dict[str, float]:
        """Publish on the master and return metrics. Other ranks only iterate, to take part in the gathers.

        Raises the errors of `Publisher.publish`.
        """
        if not self.is_master:
            async for _ in _each(weights):
                pass
            return {}
        label = _label(global_steps)
        if isinstance(weights, AsyncIterable):
            pulled = _pulled(weights, asyncio.get_running_loop())
            await asyncio.to_thread(self._publish, pulled, label)
        else:  # the generator's collectives must run on this thread
            self._publish(iter(weights), label)
        # verl's own engines have no gateway that would report them.
        return {name: each for name, each in self._publisher.metrics.collect().items() if name not in _OF_GATEWAYS}

    async def receive_weights(self, global_steps: int | None = None) -> AsyncIterator[tuple[str, Any]]:
        """Yield each tensor of this update's version, from the local daemon.

        Raises VersionNotReadyError on a timeout, and LocalError if another version arrives instead.
        """
        version = await asyncio.to_thread(self._wait, _label(global_steps))
        tensors = contextlib.ExitStack()
        opened = await asyncio.to_thread(
            self._patience.read, lambda: tensors.enter_context(self._client.tensors(self._stream, version.version))
        )
        try:
            for name in opened:
                # Always a copy: verl still holds its last bucket when the lease has ended.
                yield name, opened.torch(name).to(self._device or _worker_device(), copy=True)
        except BaseException as error:
            await asyncio.to_thread(tensors.__exit__, type(error), error, error.__traceback__)
            raise
        await asyncio.to_thread(tensors.__exit__, None, None, None)

    def _publish(self, weights: Iterator[tuple[str, Any]], label: str) -> int:
        try:
            pairs = ((name, tensor) for name, tensor in weights if name not in self._tied)
            return self._publisher.publish(pairs, label=label, **self._options)
        except Exception:
            for _ in weights:  # the other ranks wait in these gathers
                pass
            raise

    def _wait(self, label: str) -> VersionInfo:
        epoch, version = self._after or (None, -1)
        found = self._patience.wait(self._stream, version + 1, self._timeout_s, epoch=epoch)
        if found is None:
            raise VersionNotReadyError(
                f"no version of {self._stream!r} after {version} reached this host within {self._timeout_s:g} s",
                remedy="check that the trainer has published and that this daemon has peers",
            )
        if found.label != label:
            raise LocalError(
                f"version {found.version} of {self._stream!r} is labelled {found.label!r}, expected {label!r}",
                remedy="stop any other trainer that publishes to this stream",
            )
        return found


def _worker_device() -> str:
    """Return this worker's accelerator. verl passes large tensors on by device IPC, which fails for CPU tensors."""
    devices = sys.modules.get("verl.utils.device")
    if devices is None or devices.get_device_name() == "cpu" or not devices.get_torch_device().is_available():
        return "cpu"
    return f"{devices.get_device_name()}:{devices.get_device_id()}"


def _tied_copies(base: Path) -> set[str]:
    """Return the name of a tied head that the base checkpoint omits. verl gathers it as a separate tensor."""
    tied = lookup.is_file(base / CONFIG) and json.loads((base / CONFIG).read_bytes()).get("tie_word_embeddings")
    return {"lm_head.weight"} - tensors_in(base).keys() if tied else set()


def _label(global_steps: int | None) -> str:
    return "" if global_steps is None else f"step {global_steps}"


async def _each(weights: Iterable[T] | AsyncIterable[T]) -> AsyncIterator[T]:
    if isinstance(weights, AsyncIterable):
        async for each in weights:
            yield each
    else:
        for each in weights:
            yield each


def _pulled(weights: AsyncIterable[T], loop: asyncio.AbstractEventLoop) -> Iterator[T]:
    """Iterate over an asynchronous iterable from a thread other than its event loop's."""
    iterator = aiter(weights)
    done = object()

    async def step() -> Any:
        return await anext(iterator, done)

    while (each := asyncio.run_coroutine_threadsafe(step(), loop).result()) is not done:
        yield each


def register() -> bool:
    """Register the checkpoint engine and the rollout backend. Return False if verl is not installed.

    Raises BadInputError if this release of verl lacks what that needs.
    """
    if (engines := _verl_module("checkpoint_engine.base")) is None:
        return False
    engines.CheckpointEngineRegistry.register(BACKEND)(PatchswarmCheckpointEngine)
    if (replicas := _verl_module("workers.rollout.replica")) is not None:
        replicas.RolloutReplicaRegistry.register(BACKEND, _load_rollout)
        adapters = importlib.import_module("verl.workers.rollout.base")
        require("verl", (adapters, "_ROLLOUT_REGISTRY"))
        adapters._ROLLOUT_REGISTRY[BACKEND, "async"] = f"{_ROLLOUT}.FleetAdapter"  # noqa: SLF001
        importlib.import_module(f"{__package__}.verl_backend.plugin").accept_top_logprobs()
        # separate_async refuses the name "naive", though with a fleet it never calls the checkpoint engine.
        engines.CheckpointEngineRegistry.register(f"{BACKEND}_fleet")(engines.ColocatedCheckpointEngine)
    return True


def _load_rollout() -> Any:
    warn_if_untested("verl")
    return importlib.import_module(_ROLLOUT).install()


def _verl_module(name: str) -> Any:
    try:
        return importlib.import_module(f"verl.{name}")
    except ModuleNotFoundError as error:
        if error.name is None or error.name.split(".")[0] != "verl":
            raise
        return None


register()
