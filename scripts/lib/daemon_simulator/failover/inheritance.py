"""Change a head's tokens, revocations and pins. Each change returns the check that a later head must pass."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from patchswarm.daemon.client.client import Client

from ..experiments import PATIENCE_S
from ..fleet import Fleet
from ..machine import Machine, Role
from ..scenario import STREAM
from ..scheduler import Process

Check = Callable[[], None]


def invite(fleet: Fleet) -> Check:
    """Make a token for one use."""
    token = fleet.require(fleet.head, "invite")

    def check() -> None:
        if (process := _join(fleet, token)[1]).code:
            fleet.world.fail("inherit", f"an unused token is refused: {process.error}")
        fleet.world.count("checked: a token survives")

    return check


def withdraw(fleet: Fleet) -> Check:
    """Withdraw a token that a backup has."""
    token = fleet.require(fleet.head, "invite", "--uses", fleet.world.random.choice((1, 5)))
    fleet.back_up()
    fleet.require(fleet.head, "invite", "--withdraw", token)
    return lambda: _check_refused(fleet, token, "withdrawn")


def revoke(fleet: Fleet) -> Check:
    """Spend a token that a backup has, and revoke the node before its first start."""
    world, token = fleet.world, fleet.require(fleet.head, "invite")
    fleet.back_up()
    machine, process = _join(fleet, token)
    if process.code:
        world.fail("progress", f"a new host cannot join: {process.error}")
    fleet.require(fleet.head, "revoke", process.output.partition(" of site ")[0].split()[-1])
    known = fleet.history.latest  # its key opens the mirror's index until that is next written

    def check() -> None:
        _check_refused(fleet, token, "spent")
        fleet.require(machine, "join", token, "--site", "a", "--address", fleet.head.address)
        machine.start()
        if world.until(lambda: fleet.history.observe(machine) > known, 3):
            world.fail("inherit", f"{machine} is revoked, and gets a later version")
        machine.destroy()
        world.count("checked: a revocation survives")

    return check


def pin(fleet: Fleet) -> Check:
    """Pin the latest version."""
    world, version = fleet.world, max(fleet.history.acknowledged)
    if not world.until(lambda: fleet.head.ask(lambda client: client.pin(STREAM, version)), 30):
        world.fail("pin", f"version {version} cannot be pinned: {fleet.head.failure}")

    def check() -> None:
        for stream in fleet.history.streams_of(version):
            listed = fleet.head.ask(partial(Client.versions, stream=stream)) or []
            if not any(each.pinned and each.version == version for each in listed):
                world.fail("inherit", f"{fleet.head} does not list the pin of version {version} of {stream}")
            if not world.until(partial(fleet.pull, fleet.head, version, stream), PATIENCE_S):
                world.fail("inherit", f"{fleet.head} cannot read the pin of version {version}: {fleet.head.failure}")
        world.count("checked: a pin survives")

    return check


CHANGES: Final = (invite, withdraw, revoke, pin)


def _join(fleet: Fleet, token: str, *options: str) -> tuple[Machine, Process]:
    machine = Machine(fleet.world, Role.HOST)
    return machine, machine.command("join", token, "--site", "a", "--listen", "", *options)


def _check_refused(fleet: Fleet, token: str, why: str) -> None:
    # The mirror does not tell such a token where the head is.
    if (process := _join(fleet, token, "--address", fleet.head.address)[1]).code != 8:
        fleet.world.fail("inherit", f"a {why} token is not refused: {process.error or 'a host has joined'}")
    fleet.world.count(f"checked: a {why} token stays refused")
