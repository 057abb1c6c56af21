"""What a host writes while nobody reads its files, and when."""

import bisect
import mmap
from types import SimpleNamespace

import pytest
from daemon.single import STREAM
from support.timing import until

from patchswarm.daemon.node.replica import policy
from patchswarm.daemon.node.replica.building import builder, single_pass
from patchswarm.daemon.node.replica.building.fault_check import WrongBytesError
from patchswarm.protocol.gossip.topology import wanted_links
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.manifest import NodeRecord
from patchswarm.storage.files import Files
from patchswarm.storage.slots.disk.undo import UndoLog

pytestmark = pytest.mark.extended


def test_hosts_rebuild_at_different_steps_unless_a_share_is_set():
    base = SimpleNamespace(manifest=bytes(32), layout=SimpleNamespace(size=10**12))

    def due(host, step_share, share=None):
        step = SimpleNamespace(parts=[SimpleNamespace(size=step_share * base.layout.size)])
        states = [policy.State(bytes([host]) * 32, base, (step,) * count, pending_share=share) for count in range(513)]
        return bisect.bisect(states, 0, key=lambda state: bool(policy.why_long(state)))

    for step_share in 0.0012, 0.0065:  # the patches of steps that change 0.15% and 1%
        steps = [due(host, step_share) for host in range(200)]
        assert max(map(steps.count, steps)) <= 15
        assert step_share + 1 / min(steps) < 0.015
    assert {due(host, 0.0012, 0.05) for host in range(20)} == {42}
    assert due(0, 0.0012, 0.5) == 417


def run_site(hosts, steps, stuck=0, share=None):
    """Each step's patch is 0.65% of the model. The first `stuck` hosts never rebuild."""
    size, rebuilds, ages = 10**12, [], []
    chain = [SimpleNamespace(order=(1, n), parts=[SimpleNamespace(size=0.0065 * size)]) for n in range(1, steps + 1)]
    files = {bytes([host]) * 32: 0 for host in range(hosts)}
    for version in range(1, steps + 1):
        known = {node: (1, at) for node, at in files.items()}
        for node in list(files)[stuck:]:
            at = files[node]
            base = SimpleNamespace(order=(1, at), manifest=at.to_bytes(4), layout=SimpleNamespace(size=size))
            others = [(order, other) for other, order in known.items() if other != node]
            if policy.why_long(policy.State(node, base, chain[at:version], pending_share=share, neighbors=others)):
                files[node] = version
                rebuilds.append(version)
        ages.append(version - max(files.values()))
    return rebuilds, max(ages)


@pytest.mark.parametrize(("hosts", "oldest"), [(1, 247), (2, 86), (3, 57), (12, 21)])
def test_the_hosts_of_a_site_take_turns_and_rebuild_no_more_often_for_it(hosts, oldest):
    rebuilds, age = run_site(hosts, 700)
    assert 0.6 * oldest < age <= oldest
    assert len(rebuilds) <= hosts * 700 / 172


def test_a_host_that_never_takes_its_turn_only_delays_the_next():
    assert run_site(3, 170, stuck=1)[0] == [87]


@pytest.mark.parametrize(("hosts", "count"), [(20, 8), (200, 0)])
def test_only_hosts_that_every_new_host_dials_take_turns(hosts, count):
    def record(number):
        return NodeRecord(bytes(32), bytes(16), 1, "ab"[number % 2], ("host:1",) if number % 5 else (), (), b"")

    online = {digest(bytes([number])): record(number) for number in range(hosts)}
    takers = set(policy.turn_takers(online, "a"))
    assert len(takers) == count
    assert all(online[node].site == "a" and online[node].addresses for node in takers)
    assert takers <= wanted_links(online | {bytes(32): record(0)}, bytes(32), set())


def test_hosts_with_a_share_take_no_turns():
    assert run_site(3, 170, share=1.0)[0] == [154] * 3


@pytest.mark.parametrize("has_room", [True, False])
async def test_a_long_chain_writes_no_undo_journal_if_a_second_copy_fits(pair, monkeypatch, has_room):
    monkeypatch.setattr(policy, "AUTO_STEPS", 3)
    for name in "MAX_STEPS", "_MAX_OPEN_LOGS", "_JOURNAL_SHARE":
        monkeypatch.setattr(builder, name, 0)
    saved, save = [], UndoLog.save
    monkeypatch.setattr(UndoLog, "save", lambda log, *rest: (saved.append(log.durable), save(log, *rest)))
    await pair.step(3)
    if not has_room:
        monkeypatch.setattr(pair.replica.slots._space, "free_bytes", lambda _: 0)
    await pair.step()
    await until(lambda: not pair.replica.pending.steps)
    assert pair.service.status(STREAM).files.rebuild_reason == "3 steps were pending"
    assert (await pair.read(), any(saved), len(pair.replica.slots.slots())) == (4, not has_room, 1)


@pytest.mark.parametrize("journal_share", [0, 100])
async def test_damage_under_a_long_chain_is_found_by_the_hash_and_repaired(pair, monkeypatch, journal_share):
    for name, value in ("MAX_STEPS", 0), ("_MAX_OPEN_LOGS", 0), ("_JOURNAL_SHARE", journal_share):
        monkeypatch.setattr(builder, name, value)
    monkeypatch.setattr(Files, "is_in_memory", lambda *_: False)
    monkeypatch.setattr(single_pass, "_LONG_CHAIN", 3)
    origins, rewrite = [], single_pass.rewrite

    def damaging(writer, replay, origin, *rest):
        if not origins:
            path = next((origin or writer).directory.glob("*.safetensors"))
            with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:  # the watch sees no write
                mapped[5000:10000] = bytes(5000)
        origins.append(origin)
        rewrite(writer, replay, origin, *rest)

    monkeypatch.setattr(single_pass, "rewrite", damaging)
    await pair.step(4)
    assert await pair.read() == 4
    assert [origin is None for origin in origins] == [journal_share > 0]
    assert pair.replica.slots.doubts.covering((1, 4))


async def test_the_second_attempt_at_a_long_chain_names_the_patch_that_does_not_fit(pair, monkeypatch):
    for name in "MAX_STEPS", "_MAX_OPEN_LOGS":
        monkeypatch.setattr(builder, name, 0)
    monkeypatch.setattr(Files, "is_in_memory", lambda *_: False)
    monkeypatch.setattr(single_pass, "_LONG_CHAIN", 3)
    await pair.step(4)
    replica, read, blamed = pair.replica, single_pass.chunk_readers, []
    first, middle, _ = route = replica.pending.steps
    monkeypatch.setattr(single_pass, "chunk_readers", lambda store, of: read(store, first if of == middle else of))
    async with replica.building_lock:
        for _ in range(3):
            with pytest.raises(WrongBytesError) as caught:
                replica.builder.rebuild(route, replica._driver.view.manifest(route[-1].target), None)
            blamed.append(caught.value.patch.version)
    assert blamed == [4, 3, 3]
