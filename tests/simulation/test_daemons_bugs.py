"""The ways in which 0.4.0 lost versions are put back, one at a time, and the simulator has to find each."""

import itertools
import sys
from functools import partial

import pytest
from daemon_simulator import experiments
from daemon_simulator import operations as do
from daemon_simulator.runner import Run, run_all
from daemon_simulator.scenario import Kind, Scenario
from daemon_simulator.story import plot
from simulation import worker

from patchswarm.daemon.node.admin.copies import Copies
from patchswarm.daemon.node.mirror import service
from patchswarm.daemon.node.mirror.recovery import RecoveryObjects
from patchswarm.daemon.node.mirror.transfer import Transfer
from patchswarm.daemon.node.mirror.writer import Writer
from patchswarm.daemon.node.node import Node
from patchswarm.daemon.node.publish import rollback
from patchswarm.daemon.node.publish.announcement import Announcer
from patchswarm.daemon.node.replica.upkeep.maintenance import Maintenance
from patchswarm.daemon.node.sharded import hand_off
from patchswarm.protocol.chain.durability import Recipe
from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.gossip.window import Window
from patchswarm.protocol.swarm.holdings import Holdings
from patchswarm.protocol.swarm.inventory import ChunkInventory

SEEDS = 3000
TRIES = 20
PATIENCE_S = 50.0
"""Waiting for a lost version takes most of the CPU time. The run without the bug gets no longer."""


def returning(value):
    async def call(*_, **__):
        return value

    return call


def in_order(steps, *wanted):
    remaining = iter(steps)
    return all(each in remaining for each in wanted)


def is_alone(run, steps):
    return run.kind is Kind.SINGLE and run.ranks == 1 and not run.has_mirror and do.join not in steps


def depends_on_hosts(run):
    return run.kind is Kind.TOKEN and run.hosts == 1 and not run.has_mirror


def a_failed_publish_takes_the_shared_layout_with_it(patch):
    def remove(self, dropped):
        for name in dropped.names:
            self._store.remove(name)
        return []

    patch.setattr(ChunkInventory, "_may_be_shared", lambda *_: False)
    patch.setattr(Node, "_remove", remove)
    return lambda run, steps: is_alone(run, steps) and run.has_ram and in_order(steps, do.fail_to_publish, do.reboot)


def the_head_makes_no_room(patch):
    patch.setattr(Maintenance, "free", returning(1 << 60))
    return lambda run, steps: is_alone(run, steps) and run.has_documented_disk and not run.has_ram


def only_trainer_nodes_with_their_own_setting_fill_the_mirror(patch):
    patch.setattr(service, "inherited_url", lambda _: "")
    patch.setattr(Transfer, "_fetch", returning(None))
    patch.setattr(Writer, "_replace_snapshot", returning(None))
    return lambda run, steps: run.kind is Kind.TOKEN and run.has_mirror and len(steps) < 6


def leave_counts_an_offline_trainer_as_a_copy(patch):
    only_here = Copies.only_here

    def trusting(self, stream, elsewhere):
        has_seeds = any(stream in each.seeding and each.stopped for each in self.gossip.nodes.values())
        return "" if has_seeds else only_here(self, stream, elsewhere)

    patch.setattr(Copies, "only_here", trusting)
    return lambda run, steps: depends_on_hosts(run) and do.all_leave in steps[:6]


def train_counts_a_step_without_its_base(patch):
    def not_stored(lasting, node):
        held = lasting.newest_order() or (0, 0)
        own = [each for each in lasting.gossip.routes(lasting.stream) if node in [part.node for part in each.parts]]
        left = [each for each in own if all(each.attempt not in place.patches for place in lasting.places.values())]
        return min((each.version for each in left if each.order > held), default=None)

    patch.setattr(hand_off.stranded_version, "__code__", not_stored.__code__)
    return lambda run, steps: depends_on_hosts(run) and (do.requeue, do.lose_hosts) in itertools.pairwise(steps[:7])


def a_rollback_starts_from_a_version_that_nobody_has(patch):
    newest = Holdings.newest

    def hopeful(self):
        if sys._getframe(1).f_globals is not vars(rollback):  # every other caller gets the right answer
            return newest(self)
        return Recipe(self.gossip.head_digest(self.stream), b"", (), frozenset())

    patch.setattr(Holdings, "newest", hopeful)
    return lambda run, steps: depends_on_hosts(run) and in_order(steps[:9], do.pin, do.lose_all_but_head, do.roll_back)


def an_early_backup_lacks_the_key_of_the_mirror(patch):
    patch.setattr(RecoveryObjects, "read", returning(None))
    return lambda run, steps: run.kind is Kind.SINGLE and run.has_mirror and steps[0] is do.back_up and len(steps) < 6


def the_window_counts_numbers(patch):
    is_recent = Window.is_recent
    patch.setattr(Window, "is_recent", lambda self, header, **_: is_recent(self, header, by_number=True))
    patch.setattr(Gossip, "wants_expired", property(lambda _: None, lambda *_: None), raising=False)
    return lambda run, steps: (
        is_alone(run, steps) and run.has_sparse_numbers and run.has_ram and steps[-2:] == [do.publish, do.reboot]
    )


def chunks_are_not_synced_before_the_signature(patch):
    patch.setattr(Announcer, "_own_chunks", lambda *_: [])
    return lambda run, steps: is_alone(run, steps) and do.reboot in steps[:4]


BUGS = {
    a_failed_publish_takes_the_shared_layout_with_it: ("promise", 2584),
    the_head_makes_no_room: ("progress", 34),
    only_trainer_nodes_with_their_own_setting_fill_the_mirror: ("mirror", 69),
    leave_counts_an_offline_trainer_as_a_copy: ("promise", 179),
    train_counts_a_step_without_its_base: ("promise", 1316),
    a_rollback_starts_from_a_version_that_nobody_has: ("promise", 436),
    an_early_backup_lacks_the_key_of_the_mirror: ("mirror", 70),
    the_window_counts_numbers: ("promise", 770),
    chunks_are_not_synced_before_the_signature: ("promise", 17),
}
"""The rule that each breaks, and a seed that has found it."""


def search(put_back):
    """A change to the daemon changes what a seed does, so the next seeds with a fitting plot are tried too."""
    rule, first = BUGS[put_back]
    with pytest.MonkeyPatch.context() as patch:
        fits = put_back(patch)
    scenarios = ((seed, Scenario.of(seed)) for seed in (*range(first, SEEDS), *range(first)))
    seeds = (seed for seed, each in scenarios if not (each.loses_head or each.formats))
    fitting = (seed for seed in seeds if fits(Scenario.of(seed), [step.operation for step in plot(seed)]))
    tried = []
    for seed in itertools.islice(fitting, TRIES):
        (broken,) = run_all([Run(seed, prepare=partial(put_back, pytest.MonkeyPatch()))])
        tried.append(f"seed {seed}: {broken.violation or 'passes'}")
        if broken.rule in (rule, "durable"):  # the audit may see a loss before it happens
            (sound,) = run_all([Run(seed)])
            return sound.violation and f"it also fails without the bug: {sound.violation}", tried
    return "no fitting seed has found the bug", tried


simulator = worker.fixture(__file__)


@pytest.mark.slow
@pytest.mark.parametrize("put_back", BUGS)
@pytest.mark.timeout(900)
def test_a_seed_fails_with_the_bug_and_passes_without_it(simulator, put_back):
    assert not simulator(put_back.__name__)


if __name__ == "__main__":
    experiments.PATIENCE_S = PATIENCE_S
    worker.serve(lambda name: search(globals()[name]), sys.argv[1:])
