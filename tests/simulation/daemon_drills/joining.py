"""A host takes several steps in one pass through a write buffer, and a new one waits for them first."""

from daemon_simulator.machine import Machine

from patchswarm.daemon.node.replica.upkeep import maintenance
from patchswarm.protocol.chain.planner import ChainPlanner
from patchswarm.storage.patch import rewrite
from patchswarm.storage.patch.replay import Replay
from patchswarm.storage.slots.write_buffer import WriteBuffer

from .stage import drill

# Each drill has a process of its own, so replaced methods need not be put back.


def note_flushes(s, owner=WriteBuffer, name="_store"):
    """Make a file operation of each run that leaves a buffer. The disk cannot see a store through a mapping."""

    def store(*arguments, real=getattr(owner, name)):  # noqa: B008
        real(*arguments)
        (machine,) = (each for each in s.fleet.machines if each.host is s.world.scheduler.process.host)
        machine.disk.begin("flush")

    setattr(owner, name, store)


def join_until_it_waits(s):
    """Return a new host that has stored two of six versions, and a function that lets the others arrive."""
    wanted, last = ChainPlanner.wanted, 1
    ChainPlanner.wanted = lambda planner: [each for each in wanted(planner) if each.version[1] <= last]
    s.publish(4)
    host = s.fleet.join(on_demand=True)
    s.sleep(3)
    s.publish()
    s.sleep(2)
    last = 2
    s.sleep(3)
    s.publish()
    s.sleep(2)
    assert not s.history.observe(host), "the host does not wait"
    return host, lambda: setattr(ChainPlanner, "wanted", wanted)


@drill("head_dies", True)
@drill("download_stalls", False)
def a_new_host_stops_waiting_for_steps_that_do_not_come(s, head_dies):
    host, resume = join_until_it_waits(s)
    if head_dies:
        s.head.kill()
    s.expect(host, 2, 5 if head_dies else 35)
    resume()
    s.head.start()
    s.expect(host, s.history.latest)


@drill("power_cut", True, False)
@drill("kill", False, False, tier="extended")
@drill("power_cut_in_a_walk", True, True, tier="extended")
@drill("kill_in_a_walk", False, True, tier="extended")
def a_new_host_fails_inside_its_first_pass(s, cuts_power, has_bands):
    def finish():
        host.start()
        s.until(lambda: not host.is_up or s.history.observe(host), 30)

    if has_bands:
        Replay.has_bands = lambda _: True
        note_flushes(s)
    else:
        note_flushes(s, rewrite, "_write_run")
    host, resume = join_until_it_waits(s)
    resume()
    list(s.sweep(host, finish, s.cut_power if cuts_power else Machine.kill, stride=2, kinds=("flush",)))
    host.start()
    s.expect(host, s.history.latest)


@drill()
def the_journal_undoes_a_partly_flushed_pass(s):
    def rebuild():
        s.publish(2, share=0.01)
        s.publish(share=0.05)
        s.follow(host)
        s.isolate(host)
        s.read(host, s.history.latest)

    def kill(machine):
        journals.extend(path.read_bytes() for path in machine.home.glob("slots/*/*/.patchswarm-j*"))
        machine.kill()

    s.publish(2)
    host, journals = s.host_without_a_snapshot(), []
    note_flushes(s)
    for _ in s.sweep(host, rebuild, kill, kinds=("flush",)):
        host.start()
        s.expect(host, s.history.latest)  # it has no other source
        s.isolate()
        s.follow(host)
        s.sleep(10)
    assert any(journals)


@drill(full_every=3, has_small_chunks=True, hosts=0)
def a_host_that_retains_little_gives_up_a_step_of_which_only_a_part_is_left(s):
    """If retention deleted what it has of that step, the step would seem to be on offer again."""

    def chunks():
        return {path for path in (s.head.home / "chunks").glob("??/*") if path.is_file()}

    s.publish()
    host = s.host(settings="retain_versions = 1\n")
    s.sleep(3)
    s.stop(host)
    before = chunks()
    s.publish(share=0.1)
    lost = max(chunks() - before, key=lambda path: (path.stat().st_size, path))
    s.publish(3)
    s.sleep(5)
    s.damage(s.head, [lost])
    maintenance.RETENTION_S = 1  # it then always runs while the host still awaits the rest
    host.start()
    s.expect(host, s.history.latest, 60)
