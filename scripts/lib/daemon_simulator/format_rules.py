"""Check what a stream with formats promises beyond one number: its barrier spans them, and a host stores one."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.ipc.fleet import Until

from . import stored
from .fleet import Fleet
from .machine import Machine, Role
from .scenario import STREAM

_OUTAGES: Final = ("partition", "connections are reset", "kill -9", "power cut")
"""The faults after which a host may rightly count as offline."""


@contextlib.contextmanager
def barrier(fleet: Fleet, machine: Machine, until: Until = "committed", after_s: float = 7.0) -> Iterator[list[int]]:
    """Wait for all hosts to get the next version, during the block and for `after_s` more. Yield what it opens for.

    It begins before the publish, so it also sees each moment between two formats.
    """
    world, history, version, opened = fleet.world, fleet.history, fleet.history.latest + 1, list[int]()
    hosts = {each: fleet.audit.of[each] for each in fleet.hosts}
    listed = machine.ask(lambda client: client.fleet(STREAM), 10)
    online = {each.name for each in listed.hosts if each.online} if listed else set()

    def outages() -> tuple[object, ...]:
        return len(fleet.stalls), *(world.outcome.counts[each] for each in _OUTAGES)

    def has_it(host: Machine) -> bool:
        return (hosts[host].mark if until == "committed" else history.served.get(host, 0)) >= version

    def wait() -> None:
        before, is_calm = outages(), not (world.network.isolated or any(each.is_on for each in fleet.stalls))
        result = Client(machine.socket).wait_fleet(STREAM, version, hosts="all", until=until, timeout_s=None)
        what = f"the barrier for version {version} opens on {machine}"
        if (having := sum(map(has_it, hosts))) < result.reached:
            world.fail("barrier", f"{what} and counts {result.reached} hosts, but only {having} have it")
        for host in hosts if is_calm and outages() == before else ():
            is_awaited = host.name in online and host.is_up and host.stream in history.kept_since(version)
            if is_awaited and not has_it(host):
                world.fail("barrier", f"{what} without {host}, which follows {host.stream}")
        opened.append(version)
        world.count(f"checked: a barrier opens only when all formats are {until}", f"version {version}")

    process = world.spawn(machine.host, "barrier", wait) if machine.is_up else None
    yield opened
    if process:
        machine.wait(process, after_s)


def any_barrier(fleet: Fleet) -> contextlib.AbstractContextManager[object]:
    """Do `barrier` on a node that a trainer could ask, if the stream has formats."""
    world = fleet.world
    if not (world.scenario.formats and fleet.hosts):
        return contextlib.nullcontext()
    machine = world.random.choice([each for each in fleet.machines if each.role is not Role.HOST])
    return barrier(fleet, machine, "serving" if world.scenario.has_engines and world.chance(0.5) else "committed")


def check_barrier_opens(fleet: Fleet, timeout_s: float) -> None:
    """All hosts have the latest version, and the head's barrier must come to count each of them."""

    def counts_all(client: Client) -> bool:
        return client.wait_fleet(STREAM, hosts="all", until="committed", timeout_s=5).reached >= len(fleet.hosts)

    if not fleet.world.until(lambda: fleet.head.ask(counts_all), timeout_s):
        fleet.world.fail("barrier", f"all hosts have the version, and it does not count them: {fleet.head.failure}")
    fleet.world.count("checked: a barrier counts the hosts of all formats")


def check_storage(fleet: Fleet) -> None:
    """No host may have a slot or a data chunk of another format."""

    def find(name: bytes, _size: int) -> bytes | None:
        paths = (each.home / "chunks" / name[:1].hex() / name.hex() for each in fleet.machines)
        return stored.intact_chunk(name, paths)

    owners = {
        name.hex(): stream
        for stream in fleet.history.streams
        for patch in fleet.audit.of[fleet.head].patches(stream)
        for name in stored.data_chunks(patch, find)
    }
    for host in fleet.hosts:
        found = {path.name: "a slot" for path in host.home.glob("slots/[!.]*")}
        found |= {owners.get(path.name, host.stream): "a chunk" for path in host.home.glob("chunks/??/*")}
        for stream in sorted(found.keys() - {host.stream}):
            fleet.world.fail("format", f"{host} follows {host.stream}, and has {found[stream]} of {stream}")
        fleet.world.outcome.counts["checked: a host stores only its format"] += 1
