"""A download outside the planned chain ends soon if nothing can bring what it lacks."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.replica import patch_supply
from patchswarm.storage.errors import NotRetainedError


async def test_a_stored_patch_in_the_mirror_is_no_reason_to_wait_for_a_lost_one(monkeypatch):
    monkeypatch.setattr(patch_supply, "_UNOFFERED_S", 0.01)
    stored = SimpleNamespace(attempt=b"stored", complete=lambda: True)
    lost = SimpleNamespace(attempt=b"lost", complete=lambda: False, missing_bytes=lambda: 1)
    view = SimpleNamespace(
        patches={each.attempt: each for each in (stored, lost)},
        plan=lambda _: SimpleNamespace(restore={lost.attempt}),
        mirrored=lambda _: {stored.attempt},
        connected=list,
    )
    supply = patch_supply.PatchSupply("policy", SimpleNamespace(view=view), None, 1)
    with pytest.raises(NotRetainedError, match="no connected peer"):
        await asyncio.wait_for(supply.fetch([stored, lost]), 5)


@pytest.mark.virtual_clock
async def test_a_long_chain_is_fetched_without_looking_at_all_of_it_again_and_again():
    stored, looks = set(), []

    def state(attempt):
        def complete():
            looks.append(attempt)
            return attempt in stored

        return SimpleNamespace(attempt=attempt, complete=complete, missing_bytes=lambda: 1)

    states = {number: state(number) for number in range(400)}
    view = SimpleNamespace(
        patches=states, plan=lambda _: SimpleNamespace(restore=set()), mirrored=lambda _: (), connected=list
    )
    driver = SimpleNamespace(view=view, want_patches=lambda _, wanted, __: stored.update(wanted))
    await patch_supply.PatchSupply("policy", driver, None, 1).fetch([*states.values()])
    assert stored == states.keys()
    assert len(looks) <= 3 * len(states)


@pytest.mark.virtual_clock
async def test_a_patch_that_is_lost_while_later_ones_download_is_fetched_again():
    def want(_stream, wanted, _unwanted):
        stored.update(wanted)
        stored.difference_update({0} if 1 in wanted else ())

    stored = {0}
    states = {
        number: SimpleNamespace(attempt=number, complete=partial(stored.__contains__, number), missing_bytes=lambda: 1)
        for number in range(2)
    }
    view = SimpleNamespace(
        patches=states, plan=lambda _: SimpleNamespace(restore=set()), mirrored=lambda _: (), connected=list
    )
    await patch_supply.PatchSupply("policy", SimpleNamespace(view=view, want_patches=want), None, 1).fetch(
        [*states.values()]
    )
    assert stored == {0, 1}
