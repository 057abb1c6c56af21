"""Model an engine's state: its ranks, adapters, prefix cache, pause and running requests. This is the ground truth."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import msgspec

from .daemon import Daemon
from .faults import Faults
from .network import EVENTS, Call
from .rank import Rank
from .scenario import MODEL
from .world import ROOT, Version, Weights, World

TOKEN_S: Final = 0.4
RANKS: Final = 2

Pass = dict[str, tuple[Weights, ...]]
"""What each rank used in one forward pass, by stream."""


@dataclass(eq=False)
class Generation:
    """A request in the engine."""

    call: Call
    name: str
    """The ID that aborts it."""
    request: int | None
    """The client's number for it. The gateway's probes have none."""
    adapter: str
    cache_key: str
    length: int
    streamed: bool
    prefix: Pass | None = None
    tokens: list[Pass] = field(default_factory=list)
    prefixes: list[Pass] = field(default_factory=list)
    """The prefix on which each token was computed."""


class Witness(Protocol):
    """Is told what happens in an engine."""

    def forwarded(self, request: int) -> None:
        """The gateway has sent the request with this number, which may not arrive."""

    def flushed(self) -> None:
        """The engine has confirmed a flush during which it had no client's request."""

    def arrived(self, generation: Generation) -> None:
        """A request has reached the engine."""

    def generated(self, generation: Generation) -> None:
        """A request has got a token."""

    def resuming(self) -> None:
        """The gateway is about to end a pause."""

    def reloading(self, version: Version) -> None:
        """The engine is about to load a whole version."""

    def writing(self) -> None:
        """The engine is about to apply a delta."""

    def changed(self) -> None:
        """A call may have changed the engine."""


def stream_of(adapter: str) -> str:
    """Return the stream of the adapter that has this name in the engine."""
    return adapter.partition("@")[0]


class Engine:
    """One engine process. It starts on a version's files, or on version 0."""

    def __init__(
        self, world: World, faults: Faults, daemons: Sequence[Daemon], witness: Witness, start: Version | None
    ) -> None:
        nodes = [daemons[rank % len(daemons)] for rank in range(RANKS)]
        self.ranks = [Rank(world, faults, each, each.values(start) if start else Weights(0)) for each in nodes]
        self.label, self.path = "default", f"{ROOT}/start"
        self.setup = start.setup if start else 0
        self.adapters: Pass = {}
        """By name in the engine."""
        self.numbers: dict[int, str] = {}
        """The adapters that vLLM's workers keep, which unloading a name does not change."""
        self.loaded_adapters = 0
        self.cache: dict[tuple[str, str], Pass] = {}
        self.running: list[Generation] = []
        self.paused = self.sick = False
        self.pauses = 0
        """How often the gateway has paused it."""
        self.busy_until_s = 0.0
        """The workers take calls in order, and generate nothing meanwhile."""
        self.stalled_s: float | None = None
        """Since when it has made no tokens, because it is frozen or mute."""
        self.thawed: list[Callable[[], object]] | None = None
        """While it is frozen, what it does when it goes on."""
        self.resumed_s = self.loading_until_s = 0.0
        self.works_until_s = 0.0
        """The end of its last call that was no poll."""
        self.tokens = 0
        self._world, self._witness = world, witness

    @property
    def asleep(self) -> bool:
        """Whether it has released its memory."""
        return self.ranks[0].asleep

    def holds(self, stream: str, number: int | None = None) -> tuple[Weights, ...]:
        """Return each rank's weights of a stream. Of an adapter, that is version `number`, the last, or nothing."""
        if stream == MODEL:
            return tuple(rank.weights for rank in self.ranks)
        loaded = [held for name, held in reversed(self.adapters.items()) if stream_of(name) == stream]
        return next((each for each in loaded if each[0].number == number), loaded[0] if loaded else ())

    def submit(self, generation: Generation) -> None:
        """Queue a request."""
        self.running.append(generation)
        self._witness.arrived(generation)
        self._world.loop.call_later(0.02, self._step, generation)

    def abort(self, is_meant: Callable[[Generation], bool]) -> None:
        """End requests with the tokens that they have."""
        for generation in list(filter(is_meant, self.running)):
            self._send(generation, is_last=True)

    def retract(self) -> None:
        """Have the running requests prefilled again."""
        for generation in self.running:
            generation.prefix = None

    def _step(self, generation: Generation) -> None:
        loop, adapter = self._world.loop, generation.adapter
        if generation not in self.running:
            return
        loop.call_later(TOKEN_S, self._step, generation)
        if self.paused or self.asleep or self.stalled_s is not None or loop.now_s < self.busy_until_s - 0.01:
            return
        if self.sick or (adapter and adapter not in self.adapters):
            self.running.remove(generation)
            if generation.call.status:
                generation.call.send(b'data: {"error":{}}\n\n', is_last=True)
            generation.call.answer(500 if self.sick else 404, {"error": {}})
            return
        used = {MODEL: self.holds(MODEL)} | ({stream_of(adapter): self.adapters[adapter]} if adapter else {})
        if generation.prefix is None:
            generation.prefix = self.cache.setdefault((adapter, generation.cache_key), used)
        self.tokens += 1
        generation.tokens.append(used)
        generation.prefixes.append(generation.prefix)
        self._witness.generated(generation)
        if (is_last := len(generation.tokens) >= generation.length) or generation.streamed:
            self._send(generation, is_last=is_last)

    def _send(self, generation: Generation, *, is_last: bool) -> None:
        body: dict[str, object] = {"tokens": len(generation.tokens), "finish_reason": "length" if is_last else None}
        if self._world.scenario.engine == "sglang":
            body["meta_info"] = {"weight_version": self.label}
        if is_last:
            self.running.remove(generation)
        if generation.streamed:
            generation.call.begin(200, {"Content-Type": EVENTS})
            generation.call.send(b"data: %b\n\n" % msgspec.json.encode(body), is_last=is_last)
        else:
            generation.call.answer(200, body)
