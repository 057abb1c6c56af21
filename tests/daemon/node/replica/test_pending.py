"""Pending steps are durable before the high-water mark names them, and the mark never goes down."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from support.protocol.versions import Publisher
from support.streams import Stream, manifest_of

from patchswarm.daemon.node.replica import pending
from patchswarm.daemon.node.replica.pending import PendingChain
from patchswarm.storage.errors import NoSpaceError


@pytest.fixture
def steps():
    """The steps to versions 2, 3 and 4."""
    made = (Publisher().version(n, node=bytes(32), source=manifest_of(n - 1), chunks=1, size=10) for n in (2, 3, 4))
    return tuple(replace(each.transition, target=manifest_of(each.transition.version)) for each in made)


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host at version 1. Each patch has one chunk, which is named by its version."""
    monkeypatch.setattr(pending, "chunk_names", lambda _, step: [step.version])
    host = Mock(stream=Stream(tmp_path).with_versions(2, elements=100), persist=AsyncMock())
    host.stream.commit(None, 1)
    host.chain = PendingChain(host.stream.slots, host, host)
    return host


@pytest.mark.parametrize("failing", ["persist", "sync"])
async def test_steps_whose_records_or_chunks_cannot_be_saved_are_not_committed(host, steps, failing):
    getattr(host, failing).side_effect = NoSpaceError("the disk is full")
    with pytest.raises(NoSpaceError):
        await host.chain.commit(steps)
    assert host.chain.steps == ()
    assert host.stream.catalog.mark("qwen").version == host.stream.slots.current().version == 1


async def test_each_step_is_synced_once_and_a_shorter_chain_changes_nothing(host, steps):
    for count in 1, 3, 2:
        await host.chain.commit(steps[:count])
    assert [call.args[0] for call in host.sync.call_args_list] == [{2}, {3, 4}]
    assert host.chain.steps == steps
    assert host.stream.catalog.mark("qwen") == host.stream.slots.mark.saved == (1, 4, manifest_of(4))


async def test_a_rebuild_below_the_mark_takes_its_steps_and_a_restart_finds_the_rest(host, steps):
    await host.chain.commit(steps)
    host.stream.commit(1, 2)
    host.chain.trim()
    assert host.chain.steps == steps[1:]
    slots = host.stream.reopen()
    slots.on_demand, host.view.records.routes.return_value = True, steps
    again = PendingChain(slots, host, host)
    again.restore()
    assert again.steps == steps[1:]
    assert slots.current() is None
