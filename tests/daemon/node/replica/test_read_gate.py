"""A reader waits for the hash of a version, and gets no lease on one that fails it."""

import asyncio
from unittest.mock import Mock

import pytest
from support.streams import Stream

from patchswarm.daemon.node.replica.read_gate import ReadGate
from patchswarm.storage.errors import SlotDamagedError, SlotGoneError


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A gate before the unhashed versions 1 and 2. This mock stands in for all of its other parts."""
    monkeypatch.setattr("patchswarm.daemon.node.replica.read_gate.LEASE_WAIT_S", 0)
    stream = Stream(tmp_path).with_versions(2, elements=100)
    stream.commit(None, 1, proven=False)
    stream.commit(1, 2, proven=False)
    host = Mock(slots=stream.slots)
    host.slots.leases.hash_on_read = True
    host.prove.side_effect = lambda slot, _: host.slots.verifier.prove(slot, host.matches)
    host.withdraw.side_effect = lambda slot, _: host.slots.withdraw(slot)
    host.gate = ReadGate(host.slots, host, host, asyncio.Lock(), *[host] * 6)
    return host


async def lease(host, version=None):
    async def take():
        return host.slots.leases.take(version, 60, 0)

    return await host.gate.lease_when_served(take, version=version)


@pytest.mark.parametrize(("version", "proven"), [(None, [False, True]), (1, [True, False])])
async def test_only_the_version_that_is_asked_for_is_hashed_and_only_once(host, version, proven):
    for _ in range(2):
        assert (await lease(host, version)).proven
    assert [slot.proven for slot in host.slots.slots()] == proven
    assert host.prove.call_count == 1


@pytest.mark.parametrize("outcome", [False, SlotDamagedError("cut short")])
@pytest.mark.parametrize("read", [lease, lambda host: host.gate.proven([host.slots.current()])], ids=["lease", "hash"])
async def test_a_version_that_fails_its_hash_is_withdrawn_before_its_reader_is_refused(host, outcome, read):
    host.matches.side_effect = [outcome]
    with pytest.raises(SlotGoneError, match="is damaged"):
        await read(host)
    assert [slot.withdrawn for slot in host.slots.slots()] == [False, True]


async def test_a_version_without_its_signed_record_is_not_leased(host):
    host.transition_to.return_value = None
    with pytest.raises(SlotGoneError, match="cannot be hashed"):
        await lease(host)
