"""Read the number of nodes, this node's rank and the first node's address from the engine's options."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from ..config.units import parse_address, with_port
from ..errors import BadInputError

MAX_NODES: Final = 1024
_OWN_SERVERS: Final = (
    "data-parallel-external-lb",
    "dpe",
    "data-parallel-hybrid-lb",
    "dph",
    "data-parallel-rank",
    "dpn",
)
"""The options with which vLLM runs an API server on each node."""

Options = Mapping[str, list[str]]


@dataclass(frozen=True)
class Placement:
    """The number of an engine's nodes, the rank of this one, and the host of rank 0."""

    count: int = 1
    rank: int = 0
    leader: str = ""

    @classmethod
    def of(cls, kind: str, given: Options) -> Placement:
        """Build the placement from the engine's parsed options. Raises BadInputError."""
        count, rank = _number(given, 1, "nnodes", "n"), _number(given, 0, "node-rank", "r")
        if not 0 < count <= MAX_NODES:
            raise BadInputError(f"the engine's --nnodes is {count}", remedy=f"give 1 to {MAX_NODES}")
        if rank >= count:
            raise BadInputError(
                f"the engine's --node-rank is {rank}, but its --nnodes is {count}", remedy="ranks start at 0"
            )
        if rank == 0 and is_on(given, "headless"):
            raise BadInputError(
                "the engine's option --headless cannot be used on the first node",
                remedy="give --nnodes and --node-rank on each node; serve adds --headless where it belongs",
            )
        if count == 1:
            return cls()
        if option := next((name for name in _OWN_SERVERS if is_on(given, name)), ""):
            raise BadInputError(
                f"the engine's option --{option} cannot be used with --nnodes",
                remedy="leave it out: one gateway updates all ranks, through the first node's API server",
            )
        if kind == "vllm":
            wanted = "--master-addr HOST"
            address = _value(given, "master-addr") or _value(given, "data-parallel-address", "dpa")
        else:
            wanted, address = "--dist-init-addr HOST:PORT", _value(given, "dist-init-addr", "nccl-init-addr")
        try:
            return cls(count, rank, _host(address or ""))
        except ValueError:
            problem = f"{address!r} is not an address" if address else "an engine on several nodes needs an address"
            raise BadInputError(problem, remedy=f"give it {wanted}, with the host of --node-rank 0") from None

    @property
    def listen_host(self) -> str:
        """The address on which a node listens for the others: a wildcard, unless the leader is on loopback.

        The leader's name is not used, because it may not resolve yet, or may resolve to loopback on the leader.
        """
        try:
            if ipaddress.ip_address(host := "127.0.0.1" if self.leader == "localhost" else self.leader).is_loopback:
                return host
        except ValueError:
            pass  # a name
        return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104 -- only members get through the handshake


def is_on(given: Options, name: str) -> bool:
    """Return whether an option is given, other than as false in a --config file."""
    return name in given and [each.lower() for each in given[name]] not in (["false"], ["no"], ["off"], ["null"])


def _host(address: str) -> str:
    address = address.removeprefix("tcp://")
    try:
        return str(ipaddress.ip_address(address))
    except ValueError:
        return parse_address(with_port(address, 1))[0]


def _value(given: Options, name: str, *aliases: str) -> str | None:
    """Return an option's value, or None. Abbreviated names match too, because both engines accept them."""
    found = [values for key, values in given.items() if key in aliases or (len(key) > 3 and name.startswith(key))]
    return " ".join(found[-1]) if found else None


def _number(given: Options, default: int, name: str, alias: str) -> int:
    text = _value(given, name, alias)
    if text is not None and not (text.isascii() and text.isdecimal()):
        raise BadInputError(f"the engine's --{name} is {text!r}", remedy="give a whole number")
    return default if text is None else int(text)
