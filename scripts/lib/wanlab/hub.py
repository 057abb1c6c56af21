"""The hub: one process that moves every packet of the lab between the hosts' TUN devices, as `links` says when.

It is started by `lab.Lab`, inherits the TUN devices, and takes commands as JSON lines on a socket. It ends when
that socket does, so it never outlives the lab.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Callable
from typing import Any, Final

import numba
import numpy as np

from .flows import Flows
from .forwarding import LATE, REJECTED, forward
from .links import Network
from .plan import Host, Plan, Site

_PRIORITY: Final = 1
_typeof: Any = numba.typeof


class Hub:
    """Forwards until the control socket closes."""

    def __init__(self, plan: Plan, devices: list[int], control: socket.socket) -> None:
        self._network = Network(plan)
        self._flows = Flows()
        self._control = control
        watched = [(descriptor, 0) for descriptor in (*devices, control.fileno())]
        self._report = np.zeros(2)
        self._forwarded = (
            self._network.net,
            self._network.random,
            self._flows.seen,
            np.array(watched, np.int32),
            self._report,
        )
        forward.compile(tuple(map(_typeof, self._forwarded)))
        self._commands: dict[str, Callable[..., object]] = {
            "cut": self._network.cut,
            "heal": self._network.heal,
            "loss": self._network.set_loss,
            "rate": self._network.set_rate,
            "counters": self._count,
            "bytes": self._network.bytes,
        }

    def run(self) -> None:
        """Forward packets, and carry out commands between them."""
        commands = b""
        while True:
            forward(*self._forwarded)
            more = self._control.recv(65536)
            if not more:
                return
            *lines, commands = (commands + more).split(b"\n")
            for line in lines:
                self._obey(line)

    def _obey(self, line: bytes) -> None:
        command, *arguments = json.loads(line)
        answer = self._commands[command](*arguments)
        self._control.sendall(json.dumps(answer).encode() + b"\n")

    def _count(self) -> dict[str, Any]:
        used = os.times()
        late_s, self._report[LATE] = float(self._report[LATE]), 0.0
        return {
            "links": self._network.counters(),
            "flows": self._flows.totals(),
            "hub": {"cpu_s": used.user + used.system, "late_s": late_s, "rejected": int(self._report[REJECTED])},
        }


def plan_of(document: dict[str, Any]) -> Plan:
    """The plan that `document_of` made a JSON document of."""
    parsed: dict[str, Any] = {
        "sites": tuple(Site(**site) for site in document["sites"]),
        "hosts": tuple(Host(**host) for host in document["hosts"]),
        "delays_s": {(one, other): delay_s for one, other, delay_s in document["delays_s"]},
    }
    return Plan(**document | parsed)


def main() -> None:
    control = socket.socket(fileno=int(sys.argv[1]))
    devices = [int(number) for number in sys.argv[2].split(",")]
    plan = plan_of(json.loads(sys.stdin.read()))
    hub = Hub(plan, devices, control)
    try:
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(_PRIORITY))
        priority = True
    except PermissionError:
        priority = False
    control.sendall(json.dumps({"ready": True, "priority": priority}).encode() + b"\n")
    hub.run()


if __name__ == "__main__":
    main()
