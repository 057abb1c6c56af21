"""Run functions on the ranks of a real torch.distributed job, over gloo on loopback.

Ranks are forked from a server that has imported torch and transformers, so a new job starts quickly.
"""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

PRELOAD = [
    "torch.distributed.fsdp",
    "transformers.models.llama.modeling_llama",
    "transformers.models.qwen3_moe.modeling_qwen3_moe",
    "transformers.models.auto.modeling_auto",
    "patchswarm.daemon.trainer.publisher",
    "patchswarm.daemon.integrations.trl",
]
ANSWER_S = 600.0


@dataclass(frozen=True)
class Raised:
    """What a rank raised: the names of the exception's classes, and its message. A dead rank has no classes."""

    classes: tuple[str, ...] = ()
    message: str = "the rank died"
    trace: str = ""


class RankPool:
    """One rank per entry of `homes`, which names its daemon. Leaving the context kills the ranks.

    A function's first argument is a namespace that lasts as long as its rank, with `rank` and `world` set.
    With `fork`, the ranks are copies of this process, which must have no threads yet. That saves the imports.
    """

    def __init__(self, homes: Sequence[Path], preload: Sequence[str] = PRELOAD, *, fork: bool = False) -> None:
        context = multiprocessing.get_context("fork") if fork else multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(list(preload))
        self._folder = tempfile.TemporaryDirectory()
        self._pipes = []
        self.processes = []
        for rank, home in enumerate(homes):
            ours, theirs = context.Pipe()
            process = context.Process(
                target=_serve, args=(theirs, rank, len(homes), home, self._folder.name), daemon=True
            )
            process.start()
            theirs.close()
            self._pipes.append(ours)
            self.processes.append(process)

    def attempt(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> list[Any]:
        """Return each rank's result, or its `Raised`."""
        for pipe in self._pipes:
            pipe.send((function, arguments, options))
        return [_answer(pipe) for pipe in self._pipes]

    def run(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> list[Any]:
        """Return each rank's result. Raises RuntimeError if one failed."""
        results = self.attempt(function, *arguments, **options)
        if failures := [each.trace or each.message for each in results if isinstance(each, Raised)]:
            raise RuntimeError(max(failures, key=len))
        return results

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process, pipe in zip(self.processes, self._pipes, strict=True):
            process.kill()
            process.join()
            pipe.close()
        self._folder.cleanup()


def _answer(pipe: Connection) -> Any:
    if not pipe.poll(ANSWER_S):
        raise TimeoutError("a rank hangs")
    try:
        return pipe.recv()
    except (EOFError, ConnectionError):
        return Raised()


def _serve(pipe: Connection, rank: int, world: int, home: Path, folder: str) -> None:
    os.environ.update(PATCHSWARM_SOCKET=str(home / "patchswarm.sock"), GLOO_SOCKET_IFNAME="lo", HF_HUB_OFFLINE="1")
    import torch

    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=world)
    state = SimpleNamespace(rank=rank, world=world)
    while True:
        function, arguments, options = pipe.recv()
        try:
            pipe.send(function(state, *arguments, **options))
        except Exception as error:
            pipe.send(Raised(tuple(kind.__name__ for kind in type(error).__mro__), str(error), traceback.format_exc()))
