"""Which peers get an index page at once, and which later."""

from types import SimpleNamespace

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.index_relay import COPIES_PER_SITE, RESEND_S, IndexRelay
from patchswarm.protocol.swarm.patch_state import PatchState
from patchswarm.protocol.swarm.peer import PeerState

SITES = "aaabbbbc"
"""The peers' sites by connection number. This node is at the first one."""

NEIGHBORS, FAR = {0, 1, 2}, {3, 4, 5, 6, 7}
MADE_HERE = -1


@pytest.fixture
def sent():
    return []


@pytest.fixture
def peers():
    found = {}
    for number, site in enumerate(SITES):
        found[number] = PeerState(number, bytes(32), digest(bytes([number])), True, 0.0, 0.0)
        found[number].record = SimpleNamespace(site=site, follow=("*",))
    return found


@pytest.fixture
def paging(peers, sent):
    return IndexRelay(peers, lambda effect: sent.append(effect.link), lambda: "a")


@pytest.fixture
def patch():
    return PatchState("qwen", bytes(16), (1, 1), b"")


def test_the_origin_sends_a_page_to_its_neighbors_and_a_few_nodes_of_every_other_site(paging, patch, sent):
    paging.forward(patch, 0, b"page", MADE_HERE, 0.0)
    assert set(sent) > NEIGHBORS
    assert [SITES[number] for number in set(sent) - NEIGHBORS] == ["b"] * COPIES_PER_SITE + ["c"]


def test_other_nodes_forward_a_page_within_their_site_except_to_its_sender(paging, patch, sent):
    paging.forward(patch, 0, b"page", 1, 0.0)
    assert sorted(sent) == [0, 2]


def test_a_peer_that_shows_no_sign_of_a_page_gets_it_once_more(paging, peers, patch, sent):
    peers[3].offers.remember(patch.attempt, ((0, 20),))
    peers[4].offers.remember(patch.attempt, ((0, 9),))
    paging.forward(patch, 10, b"page", 1, 0.0)
    sent.clear()
    paging.tick(RESEND_S - 0.1)
    assert not sent
    paging.tick(RESEND_S)
    assert set(sent) == FAR - {3}, "one has a chunk that the page names; another has only earlier ones"
    sent.clear()
    paging.tick(2 * RESEND_S)
    assert not sent


@pytest.mark.parametrize("ends", ["finished", "given up"])
def test_pages_of_a_finished_or_dropped_patch_are_not_resent(paging, patch, sent, ends):
    paging.forward(patch, 0, b"page", 1, 0.0)
    sent.clear()
    if ends == "finished":
        patch.transition = SimpleNamespace()
    else:
        paging.forget_patch(patch)
    paging.tick(RESEND_S)
    assert not sent
