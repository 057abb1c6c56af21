"""The released names of renamed members and arguments still work, and the current names do not pay for them."""

import dataclasses
import importlib
import inspect
import pkgutil
import random
import re
import types
import warnings
from unittest import mock

import pytest
from support.protocol.plans import ALL, ORIGIN, RELAYS, ROSTER, peer_of

from patchswarm.daemon.compat import renamed
from patchswarm.daemon.node.net.bans import BanList
from patchswarm.daemon.node.net.data.congestion import Uplink
from patchswarm.daemon.node.publish.context import PublishContext
from patchswarm.daemon.node.sharded.part import Part
from patchswarm.protocol.scheduler.plans import DownloadPlan
from patchswarm.protocol.scheduler.relay_assignment import Assignment, relay_count
from patchswarm.protocol.swarm.core import Settings, Swarm
from patchswarm.protocol.swarm.peer import PeerState

old_names = pytest.mark.filterwarnings("ignore::DeprecationWarning")

WRAPPED_METHODS = {"hold", "judge", "take", "check_all"}
"""Methods that kept their names while an argument was renamed. Each runs about once per version."""


def new_swarm():
    return Swarm(Settings(bytes(32), bytes(32), "a", (), ("*",)), lambda _: False, random.Random(1))


def renamed_classes():
    for path, entries in renamed.RENAMED.items():
        module = importlib.import_module(f"patchswarm.{path}")
        yield from ((vars(module)[name], old) for name, old in entries.items() if isinstance(vars(module)[name], type))


@old_names
def test_old_attributes_and_methods_reach_the_current_ones():
    swarm = new_swarm()
    assert swarm.fetch.stock.series is swarm.downloader.inventory.patches
    number = swarm.link_up(b"k" * 32, None, 0.0)
    swarm.progressed(number, 10, 0.0, lanes=3)
    peer = swarm.peers[number]
    assert peer.data_connections == 3
    peer.gives_nothing = True
    assert peer.is_doubtful
    Swarm.link_down(swarm, number, 1.0)
    assert not swarm.peers


def test_an_old_name_warns_at_the_callers_line_and_names_its_successor():
    swarm = new_swarm()
    with pytest.warns(DeprecationWarning, match="downloader") as attribute:
        assert swarm.fetch
    with pytest.warns(DeprecationWarning, match="at_origin") as argument:
        assert relay_count(7, 48, home=True) == relay_count(7, 48, at_origin=True) == 7
    assert {each.filename for each in (*attribute, *argument)} == {__file__}


@old_names
def test_dataclasses_take_their_old_field_names():
    peer = PeerState(0, b"", b"", True, 0.0, 0.0, lanes=2)
    assert peer.data_connections == 2
    assert dataclasses.replace(peer, lanes=5).data_connections == 5
    context = PublishContext(fleet="driver", store=None, catalog=None, codec=None, memory_limit=1, threads=1)
    assert context.fleet == context.driver == "driver"
    with pytest.raises(TypeError):
        PeerState(0, b"", b"", True, 0.0, 0.0, no_such_field=1)


@old_names
def test_a_plan_takes_its_released_constructor_and_keeps_its_fields():
    me, other = RELAYS["a"][:2]
    assignment = Assignment(ROSTER, "a", me)
    plan = DownloadPlan(assignment, frozenset({ORIGIN}), frozenset({"home"}), began_s=1.0, detour=2)
    assert plan == DownloadPlan(dealing=assignment, seeds=plan.origin.nodes, seed_sites={"home"}, began_s=1.0, detour=2)
    assert (plan.origin.nodes, plan.origin.sites, plan.progress.began_s, plan.detour) == ({ORIGIN}, {"home"}, 1.0, 2)
    plan.deal(ALL, frozenset(RELAYS["a"]), 0.0)
    assert plan.is_source(link=peer_of(ORIGIN))
    assert not DownloadPlan.is_source(plan, link=peer_of(other))
    plan.claim(1, 5.0, other)
    assert (plan.claimed, plan.claimed_by, plan.claims) == ({0: 5.0}, {0: other}, {0: 1.0})
    plan.exit = other
    assert plan.origin.is_exit(other)
    for name in renamed.RENAMED["protocol.scheduler.plans"]["DownloadPlan"].fields.split():
        marker = object()
        assert getattr(DownloadPlan(**{"dealing": None, "seeds": frozenset(), name: marker}), name) is marker


@pytest.mark.extended
def test_every_old_member_leads_to_a_name_that_its_class_has_and_hides_none():
    for owner, old in renamed_classes():
        source = inspect.getsource(owner)
        for name, current in (pair.split("=") for pair in old.members.split()):
            first = current.partition(".")[0]
            assert hasattr(owner, first) or f"self.{first}" in source, (owner, current)
            assert f"def {name}(" not in source, (owner, name)


def test_only_constructors_and_rarely_called_methods_are_wrapped():
    wrapped = {
        name
        for owner, _ in renamed_classes()
        for name, value in vars(owner).items()
        if isinstance(value, types.FunctionType) and value.__code__.co_filename == renamed.__file__
    }
    assert wrapped == {"__init__", *WRAPPED_METHODS}


@old_names
def test_an_override_under_the_old_name_is_called_under_the_current_one():
    class Lenient(BanList):
        def is_shunned(self, node_key, now_s):
            return node_key != b"friend" and super().is_shunned(node_key, now_s)

    class Inverted(Lenient):
        def is_shunned(self, node_key, now_s):
            return not super().is_shunned(node_key, now_s)

    for bans, expected in [(Lenient(), [False, True]), (Inverted(), [True, False])]:
        for key in (b"friend", b"other"):
            bans.add_violation(key, 0.0)
        assert [bans.is_banned(key, now_s=0.0) for key in (b"friend", b"other")] == expected


def test_a_lent_member_works_warns_and_can_be_patched():
    uplink = Uplink(lambda: None)
    with pytest.warns(DeprecationWarning, match="Uplink.is_crowded is deprecated") as caught:
        assert uplink.is_crowded is False
    assert caught[0].filename == __file__
    with warnings.catch_warnings(action="ignore"):
        assert uplink.met_queue() is None
        with mock.patch.object(uplink, "is_crowded", True):
            assert uplink.is_crowded
        assert not uplink.is_crowded


@old_names
async def test_released_instance_attributes_follow_the_current_state(head):
    contacts, part = head.node.fleet.contacts, Part(mock.Mock(threads=1), None, None, None)
    assert (part.slot, contacts.uplink.is_quiet, contacts.warming.add(None)) == (None, True, None)
    part.slot, contacts.tally.sent_bytes["wan"] = "parent", 1
    assert (part.recovery.slot, contacts.uplink.is_quiet, hasattr(Part, "slot")) == ("parent", False, True)
    contacts.uplink.is_quiet = True  # released programs may assign it
    part.queue.close()


@pytest.mark.extended
def test_every_lent_member_exists_and_hides_none():
    for owner, old in renamed_classes():
        if old.extras:
            lender, *names = old.extras.split()
            members = vars(pkgutil.resolve_name(f"patchswarm.{lender}"))
            assert set(names) == {name for name in members if not name.startswith("_")}, lender
            assert not re.search(rf"(def |self\.)({'|'.join(names)})\b", inspect.getsource(owner)), owner
