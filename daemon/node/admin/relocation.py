"""Fit the addresses in a backup to the machine that restores it."""

from __future__ import annotations

import errno
import ipaddress
import socket
from typing import Final

from ...config.schema import Node
from ...config.units import format_host, parse_address
from ...errors import UnreachableError

_MAX_ADDRESSES: Final = 8


def relocated(node: Node) -> dict[str, object]:
    """Return the keys of `[node]` that must change here. Raises UnreachableError if it has no address to listen on.

    Advertised names stay, and so do addresses on which the node did not listen: they may lead here by now, through DNS,
    NAT or a load balancer.
    """
    if not node.listen:
        return {}
    old, port = parse_address(node.listen)
    advertised = [parse_address(each) for each in node.addresses] if node.advertise else []
    if (new := address_here(old)) is None:
        raise UnreachableError(
            f"the backup listens on {old}, and this machine has neither that address nor a route to it",
            remedy="pass --listen with an address of this machine",
        )
    changes: dict[str, object] = {} if new == old else {"listen": f"{format_host(new)}:{port}"}
    moved = [(new if host == old else host, each) for host, each in advertised]
    nearest = {host: address_here(host) for host, _ in moved}
    if all(host != here for host, here in nearest.items()):
        moved += [(new if changes else here, port) for here in nearest.values() if here][:1]
    if moved != advertised:
        changes["advertise"] = tuple(f"{format_host(host)}:{each}" for host, each in moved[-_MAX_ADDRESSES:])
    return changes


def address_here(host: str) -> str | None:
    """Return this machine's address on the route to another machine's IP address, or None if there is no route.

    A name, a wildcard and an address of this machine are returned unchanged. No packet is sent.
    """
    try:
        family = socket.AF_INET6 if ipaddress.ip_address(host).version == 6 else socket.AF_INET
        with socket.socket(family) as probe:
            probe.bind((host, 0))
    except ValueError:
        pass
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                return None if probe.connect_ex((host, 1)) else str(probe.getsockname()[0])
    return host
