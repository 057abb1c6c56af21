"""Judge a run with faults, and print its figures."""

from __future__ import annotations

import os
import re
import statistics
from collections import Counter
from typing import Any, Final

from measuring.targets import Target

from .engine import DEADLY_EXIT
from .judge import Exchange, breach, judge
from .rounds import RECOVERY_S, Record

BACK_S: Final = 30.0
DEADLY_RUNS: Final = 3
"""A request that was running when an engine died is repeated at most twice."""
_ERROR_TYPE: Final = re.compile(rb'"type": ?"([A-Z]\w+)"|data: \{([A-Z]\w+)$')


def report(record: Record) -> tuple[dict[str, Any], list[Target]]:
    """Print the figures, and return them with the targets."""
    outcomes = Counter(map(judge, record.exchanges))
    losses = Counter(_cause(each) for each in record.exchanges if judge(each) == "lost")
    breaches = sum(bool(breach(each, record.journal)) for each in record.exchanges)
    times = [(name, back_s) for each in record.rounds for name, back_s in each.recovery_s.items()]
    hosts_s = [RECOVERY_S if back_s is None else back_s for name, back_s in times if name != "trainer"]
    trainer_s = [RECOVERY_S if back_s is None else back_s for name, back_s in times if name == "trainer"]
    codes = [code for each in record.exits.values() for code in each]
    steps = sum(each.kind == "resumed" for each in record.journal)
    print(f"{outcomes.total()} requests, {steps} steps of the trainer:", _listed(outcomes))
    print("lost to:", _listed(losses) or "nothing")
    print(f"a host was back after {statistics.median(hosts_s):.1f} s in the median, and {max(hosts_s):.1f} s at most")
    print(f"the trainer had finished a new step after {max(trainer_s):.1f} s at most")
    print("exit codes of processes that ended by themselves:", record.exits or "none")
    print(f"load average of the machine: {os.getloadavg()[0]:.1f}")
    targets = [
        Target("wrong labels", outcomes["wrong"], 0),
        Target("requests that ran against a confirmed pause or update", breaches, 0),
        Target("requests that did not end", outcomes["hung"], 0),
        Target("hosts or trainers that did not recover", sum(back_s is None for _, back_s in times), 0),
        Target("longest time until a host had traffic again", max(hosts_s), BACK_S, unit=" s"),
        Target("engines that one request killed", codes.count(DEADLY_EXIT), DEADLY_RUNS),
        Target("other processes that ended by themselves", len(codes) - codes.count(DEADLY_EXIT), 0),
    ]
    figures = {"outcomes": dict(outcomes), "losses": dict(losses), "steps": steps, "exits": record.exits}
    recovery = {each.number: each.recovery_s for each in record.rounds}
    return figures | {"recovery_s": recovery}, targets


def _cause(exchange: Exchange) -> str:
    found = _ERROR_TYPE.search(exchange.body)
    return (found[1] or found[2]).decode() if found else f"status {exchange.status}"


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.most_common())
