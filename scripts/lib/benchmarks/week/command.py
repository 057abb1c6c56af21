"""Play a week of a fleet in small, and compare what its events cost with the least that they need.

scripts/lib/benchmarks/week/events.py describes the events. Sizes are multiples of the model's size.
The first three versions do not count.

figures:
  across           the kernel's count of bytes on the links between sites, with TCP, TLS and gossip
  least across     the changes' entropy for each rollout site, and one block for a flip on the lone host
  written          write_bytes of the hosts' daemons, with the catalog, the log and deleted files
  least written    that entropy for each host, one model for a join, and one block for a flip
  reloads          the engines' full loads, less one for each start in the schedule
  forced rewrites  rebuilds of a host's files for any reason but the length of the pending chain

An answer is wrong if the hash of the engine's weights is not the trainer's for the answer's label.
An event's bytes "beyond ordinary steps" are those above what its steps would cost in quiet times.
Needs iproute2, user namespaces, and room on a disk for 30 times the model.
"""

from __future__ import annotations

import contextlib
import random
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from measuring.options import Parser
from measuring.targets import Target, close

from .events import KINDS, OF_TRAINER, OVERLAP, QUIET, play, schedule
from .fleet import DELTA_SHARE, STREAM, Fleet

_LIMITS: Final = {
    "new host's bytes across sites": 0.05,
    "new host's bytes written": 2.2,
    "engines without files": 0,
    "blocks downloaded": 1.5,
}
_SIZES: Final = ("across", "least across", "written", "least written")


@dataclass(frozen=True)
class Period:
    """An episode, or the quiet steps between two. `costs` are those of the whole fleet."""

    events: tuple[str, ...]
    costs: Counter[str]
    figures: dict[str, float]
    seconds: float

    @property
    def kind(self) -> str:
        """One of KINDS."""
        return OVERLAP if len(self.events) > 1 else self.events[0] if self.events else QUIET


def run(fleet: Fleet, steps: int, seed: int, kinds: Sequence[str]) -> Iterator[Period]:
    """Play the schedule. Every byte from here on belongs to one of the periods."""
    chance, before = random.Random(seed), fleet.costs()  # noqa: S311 - a seed that can be given again
    for gap, events in schedule(steps, seed, kinds):
        for names in dict.fromkeys([(), events]):
            began_s = time.monotonic()
            for _ in range(0 if names else gap):
                fleet.trainer.step()
                fleet.follow()
            figures, after = play(fleet, names, chance), fleet.costs()
            yield Period(names, after - before, figures, time.monotonic() - began_s)
            before = after


def reloads(costs: Counter[str]) -> int:
    """Return the full loads beyond one for each start that the schedule asks for."""
    return costs["reloads"] + costs["starts"] - costs["least starts"]


def row(name: str, costs: Counter[str], model_bytes: int) -> str:
    """Return a line of the table."""
    sizes = "".join(f"{costs[each] / model_bytes:15.4f}" for each in _SIZES)
    return f"{name:24}{costs['steps']:6}{sizes}{reloads(costs):9}{costs['forced rewrites']:17}"


def targets_of(fleet: Fleet, periods: Sequence[Period], totals: dict[str, Counter[str]]) -> Iterator[Target]:
    """Yield the targets of the whole run, and then those of each kind of event."""
    total, quiet, model_bytes = totals["all"], totals[QUIET], fleet.trainer.size_bytes
    yield Target("wrong answers or files", fleet.wrong, 0)
    yield Target("reloads of healthy engines", reloads(total), 0)
    yield Target("bytes across sites over the least", total["across"] / total["least across"], 1.5, unit="x")
    joined_bytes = sum(each.figures.get("new host's bytes written", 0) for each in periods) * model_bytes
    written = (total["written"] - joined_bytes) / model_bytes / len(fleet.hosts) / total["steps"]
    yield Target("written per host and step, apart from joins", written, 0.015)
    together = Counter(version for host in fleet.members for version in host.rewrites)
    yield Target("steps at which all hosts rewrite", sum(count >= len(fleet.hosts) for count in together.values()), 0)
    engines = [engine for host in fleet.members for engine in host.engines]
    largest = max(size for each in engines for size in (0, *each.noted("catch-up")))
    yield Target("largest delta of several steps", largest / model_bytes, DELTA_SHARE)
    for kind in KINDS:
        if kind == QUIET or not (costs := totals.get(kind)):
            continue
        yield Target(f"{kind}: reloads", reloads(costs), 0)
        yield Target(f"{kind}: forced rewrites", costs["forced rewrites"], 0)
        own = [each for each in periods if each.kind == kind]
        if kind in (*OF_TRAINER, "outage"):
            ordinary = (
                costs["least across"] + costs["steps"] * (quiet["across"] - quiet["least across"]) / quiet["steps"]
            )
            extra = (costs["across"] - ordinary) / len(own) / model_bytes
            yield Target(f"{kind}: bytes across sites beyond ordinary steps", extra, 0.01)
        for name, limit in _LIMITS.items():
            if values := [each.figures[name] for each in own if name in each.figures]:
                yield Target(f"{kind}: {name}", max(values), limit)


def main() -> int:
    """Run the week and return the exit code."""
    parser = Parser("bench week", __doc__)
    parser.add_number("--steps", 2000, "a run takes more if its events need them")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", nargs="+", choices=KINDS, default=KINDS, metavar="EVENT", help=", ".join(KINDS))
    parser.add_number("--mib", 128, "size of the model")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a folder on a disk")  # noqa: S108
    parser.add_argument("--keep", action="store_true", help="keep the logs in that folder")
    options = parser.parse_args()
    if options.steps > 10_000:
        parser.error("--steps must be at most 10,000")
    model_bytes, periods = options.mib << 20, []
    with contextlib.ExitStack() as stack:
        if options.keep:
            print("logs:", root := tempfile.mkdtemp(prefix="ps-", dir=options.dir))
        else:
            root = stack.enter_context(tempfile.TemporaryDirectory(prefix="ps-", dir=options.dir))
        fleet = Fleet(stack, Path(root).absolute(), options.mib, options.seed)
        if fleet.hosts[0].client.status(STREAM).files is None:
            raise SystemExit(f"error: the hosts do not rebuild on demand; is {options.dir} on a disk?")
        print(f"{'':24} steps{''.join(f'{each:>15}' for each in _SIZES)}  reloads  forced rewrites")
        print(row("first start, not counted", first := fleet.costs(), model_bytes), flush=True)
        for period in run(fleet, options.steps, options.seed, options.only):
            periods.append(period)
            print(
                row("+".join(period.events) or QUIET, period.costs, model_bytes), f"{period.seconds:5.0f} s", flush=True
            )
        fleet.check_files()
        totals = {kind: sum((each.costs for each in periods if each.kind == kind), Counter[str]()) for kind in KINDS}
        totals = {kind: costs for kind, costs in totals.items() if costs} | {
            "all": sum(totals.values(), Counter[str]())
        }
        targets = list(targets_of(fleet, periods, totals))
    print("", *(row(kind, costs, model_bytes) for kind, costs in totals.items()), "", *targets, sep="\n")
    print(f"{fleet.checked} answers and checkpoints were compared with the trainer's weights")
    document = {"seed": options.seed, "model_bytes": model_bytes, "checked": fleet.checked, "first_start": first}
    document |= {"totals": totals, "periods": list(map(vars, periods))}
    document["rewrites"] = {host.name: host.rewrites for host in fleet.members if host.engines}
    return close(document, targets, options.json)
