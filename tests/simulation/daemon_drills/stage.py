"""The moves that the drills share."""

import contextlib
import gc
import io
import itertools
import os
from pathlib import Path

from daemon_simulator import programs, weights
from daemon_simulator.runner import Run
from daemon_simulator.scenario import STREAM, Scenario
from daemon_simulator.trainer import Trainer

from patchswarm.daemon.client import calls
from patchswarm.daemon.client.applying import apply_delta
from patchswarm.daemon.client.client import Client

DRILLS = {}
TIERS = {}
"""The marker of each drill that is not in the quick tier."""
DURABLE = ("sync", "rename", "commit")
"""The file operations that change what a power cut leaves."""
TEMPORARY = (".undo-*", "chunks/*/.new-*", "pins/.scratch/*", "slots/*/.trash-*", "slots/*/v*/.patchswarm-[jbf]*")


def drill(variant="", *arguments, tier="", **scenario):
    def register(script):
        def tell(fleet):
            script(stage := Stage(fleet), *arguments)
            assert fleet.world.until(lambda: not stage.leftovers(), 10), stage.leftovers()

        name = f"{script.__name__}-{variant}".rstrip("-")
        DRILLS[name], TIERS[name] = Run(1, scenario=Scenario(**scenario), tell=tell), tier
        return script

    return register


class Stage:
    """Every read goes through the simulator's rules. A move gets one try and little time, unless it says otherwise."""

    def __init__(self, fleet):
        self.fleet, self.world, self.history = fleet, fleet.world, fleet.history
        self.trainer, self.sleep, self.counts = Trainer(fleet), fleet.world.scheduler.sleep, fleet.world.outcome.counts
        self.trainer.saves_files = True

    @property
    def head(self):
        return self.fleet.head

    def call(self, machine, method, *arguments, **options):
        """Call a method of the client, which must succeed."""
        answer = machine.ask(lambda client: [getattr(client, method)(*arguments, **options)])
        assert answer, machine.failure
        return answer[0]

    def refusal(self, machine, method, *arguments, **options):
        """Return the error of a call that must fail."""
        assert not machine.ask(lambda client: [getattr(client, method)(*arguments, **options)]), f"{method} succeeds"
        return machine.failure

    def until(self, is_done, timeout_s):
        assert self.world.until(is_done, timeout_s), [each.failure for each in self.fleet.machines]

    def try_to_publish(self, share=0.02):
        self.trainer.model.step(share)
        return self.trainer.prepare() and self.trainer.publish()

    def publish(self, steps=1, share=0.02):
        """A small step must become a small patch."""
        for _ in range(steps):
            is_small = self.history.latest and share <= 0.02
            assert self.try_to_publish(share), self.trainer.failure
            assert not is_small or self.trainer.last.ratio > 8, self.trainer.last
        return self.history.latest

    def save(self, folder, saved=None):
        folder.mkdir(exist_ok=True)
        for name, data in weights.checkpoint(saved or self.trainer.model.weights).items():
            (folder / name).write_bytes(data)
        return folder

    def roll_back(self, to):
        label = self.history.attempt_rollback(to)
        self.history.acknowledge(result := self.call(self.head, "rollback", STREAM, to, label=label), label)
        self.fleet.audit.acknowledged(self.head, result.version)
        return result

    def host(self, on_demand=True, settings=""):
        self.follow(host := self.fleet.join(on_demand=on_demand, settings=settings), 20)
        return host

    def host_without_a_snapshot(self):
        """A stored snapshot would hide damage to the slot, so this host copies the files of another."""
        source = self.host()
        self.sleep(2)
        before, host = self.counts["log: fetching blocks"], self.host()
        assert self.counts["log: fetching blocks"] > before
        self.lose(source)
        return host

    def follow(self, host, timeout_s=3):
        """Wait for the commit without reading the files, which would rebuild them."""
        assert self.world.until(lambda: self.history.observe(host) >= self.history.latest, timeout_s), host.status()

    def read(self, machine, version=None):
        """Check the files under a lease, as an engine sees them. Return their version, or 0 if that is refused."""

        def look(client):
            with client.lease(STREAM, version) as lease:
                self.history.check_files(machine, lease.version, lease.info.label, weights.read(lease.path))
                return lease.version

        if (found := machine.ask(look) or 0) and not version:
            self.history.commit(machine, found)
        return found

    def expect(self, machine, version, timeout_s=45):
        """Keep trying to read this version or a later one."""
        self.until(lambda: self.history.observe(machine) >= version and self.read(machine) >= version, timeout_s)

    def excuse(self, *machines):
        """Let the auditors accept that these machines lose what they have committed."""
        for each in machines:
            self.fleet.audit.of[each].is_damaged = True

    def damage(self, machine, paths, is_silent=True):
        """Flip a bit of each file. Unlike a failing disk, another program changes its times too."""
        self.excuse(machine)
        paths = sorted(paths)
        assert paths
        for path in paths:
            with io.FileIO(path, "r+") if is_silent else path.open("r+b") as file:
                data = file.read()
                file.seek(len(data) - 1)
                file.write(bytes([data[-1] ^ 1]))
            self.world.count("damaged file", path)

    def leftovers(self):
        """Return the temporary files and surplus slots of the running daemons."""
        found = []
        for home in (each.home for each in self.fleet.machines if each.is_up):
            found += [path for pattern in TEMPORARY for path in home.glob(pattern)]
            found += list(home.glob(f"slots/{STREAM}/*/.patchswarm-slot"))[3:]
        return found

    def stop(self, machine):
        programs.stop(self.world, daemon := machine.process("daemon"), 20)
        assert daemon.code == 0

    def restart(self, machine):
        machine.kill()
        machine.start()

    def reconfigure(self, machine, old, new):
        text = (config := machine.home / "config.toml").read_text()
        assert old in text
        config.write_text(text.replace(old, new))
        self.restart(machine)

    def isolate(self, *machines):
        self.world.network.isolated = [each.host for each in machines]
        for each in machines:
            self.world.network.reset(each.host)

    def freeze(self, machine, name="daemon"):
        """Send SIGSTOP. A callback of that process, as in `watching`, stops right here."""
        self.world.count("SIGSTOP", f"{name} on {machine}")
        self.world.scheduler.freeze(machine.process(name))

    def thaw(self, machine, name="daemon"):
        self.world.count("SIGCONT", f"{name} on {machine}")
        self.world.scheduler.thaw(machine.process(name))

    def slow_disk(self, machine, delay_s, writes_too=False):
        """Infinity hangs, and 0 heals."""
        self.world.count("slow disk", f"{machine}, {delay_s} s")
        self.world.slow_disks.slow(machine.disk, delay_s, writes_too=writes_too)

    def loop_waits(self):
        """Return where a daemon's event loop has waited for a slow disk."""
        return sorted({str(each) for each in self.world.slow_disks.loop_waits if each.process.name == "daemon"})

    def narrow(self, sender, receiver, **options):
        self.world.count("narrow path", f"from {sender} to {receiver}")
        self.world.network.narrow(sender.host, receiver.host, **options)

    def cut_power(self, machine, keeps_names=False):
        """Lose all unsynced data. The file system may have committed the changes of names by itself."""
        self.world.count("power cut", machine)
        if keeps_names:
            machine.disk.journal.clear()
        machine.cut_power(lose_all=True)

    def reboot(self, machine, keeps_names=False):
        self.cut_power(machine, keeps_names)
        gc.collect(0)
        machine.start()

    def pin(self, machine, version):
        if pinned := machine.ask(lambda client: client.pin(STREAM, version)):
            self.history.pins.append((machine, version))
            assert machine.disk.durable(f"{machine.home}/pins/{STREAM}/{pinned.epoch}-{version}/pin.json", names=4)
        return pinned

    def leaves(self, machine):
        if (process := machine.command("leave", "--yes")).code:
            machine.failure = str(process.error)
        else:
            self.fleet.remove(machine)
        return not process.code

    def lose(self, *machines):
        for each in machines:
            self.world.network.reset(each.host)
            self.fleet.remove(each)

    @contextlib.contextmanager
    def watching(self, machine, callback, kinds=DURABLE):
        """Call back before each file operation of these kinds."""

        def hook(operation):
            machine.disk.after(0, hook)
            if operation.startswith(kinds):
                callback(operation)
            if self.world.scheduler.process.code is not None:
                self.world.scheduler.block()

        machine.disk.after(0, hook)
        yield
        machine.disk.after(0, None)

    def sweep(self, machine, operate, fault, stride=1, kinds=DURABLE):
        """Repeat an operation with the fault ever later inside it, and last after it. Yield each result."""

        def count(operation):
            nonlocal left
            if (left := left - 1) == -1:
                self.world.count("fault inside a file operation", operation)
                fault(machine)

        for point in itertools.count(0, stride):
            left = point
            with self.watching(machine, count, kinds):
                result = operate()
            if left >= 0:
                fault(machine)
            yield result
            gc.collect(0)
            if left >= 0:
                assert point, "no fault has struck inside the operation"
                return

    def crashes(self, machine, operate):
        """Return what kill -9 would leave at each point of an operation. Only a node that is alone may be rewound."""
        found = []
        with self.watching(machine, lambda what: found.append((what, machine.host.boots, machine.disk.capture(None)))):
            operate()
        assert found
        return found

    def rewind(self, machine, crash, version):
        machine.kill()
        what, machine.host.boots, image = crash
        self.world.count("rewound to kill -9", f"{machine}, before {what}")
        machine.disk.restore(image)
        self.history.committed[machine] = version
        self.fleet.audit.of[machine].rewind(version)


class Reader:
    """Takes a lease that nothing renews, and keeps its files open."""

    def __init__(self, stage, machine, ttl_s=600):
        self._stage, self._machine = stage, machine
        self.info = stage.call(machine, "_ask", calls.lease(STREAM, None, ttl_s, ()))
        self._files = {path.name: io.FileIO(path) for path in Path(self.info.path).glob("[!.]*")}

    def check(self, is_held=True):
        """Open files must never change, and they must stay in place while the lease is held."""
        files = {name: os.pread(file.fileno(), 1 << 20, 0) for name, file in self._files.items()}
        self._stage.history.check_files("a reader", self.info.version, self.info.label, files)
        assert not is_held or weights.read(Path(self.info.path)) == files

    def renew(self, ttl_s=600):
        return self._machine.ask(lambda client: client._ask(calls.renew(self.info, ttl_s)))

    def has_ended(self, why):
        """Return whether the daemon refuses both to renew and to release the lease, and says why."""
        return not self.renew() and why in self._stage.refusal(self._machine, "_ask", calls.release(self.info))

    def release(self):
        self.check()
        self._stage.call(self._machine, "_ask", calls.release(self.info))


class Engine:
    """Has a version's weights, and takes one delta at a time."""

    def __init__(self, stage, machine, version, is_relative):
        self._stage, self._machine, self._is_relative, self.version = stage, machine, is_relative, version
        loaded = stage.history.weights[stage.history.acknowledged[version]]
        self._weights, self._doubts = {name: each.copy() for name, each in loaded.items()}, machine.status().doubts

    def step(self, end=None, during=lambda: None):
        """Return the version that the next delta leads to, or 0 if it is refused."""

        def take():
            client = Client(self._machine.socket)
            return client.delta(
                STREAM, self.version, end, wait_s=60, after_doubts=self._doubts, relative=self._is_relative
            )

        process = self._stage.world.spawn(self._machine.host, "engine", take)
        during()
        if (delta := self._machine.wait(process, 3).result) is None:
            return 0
        apply_delta(self._weights, delta)
        self._stage.history.check_weights("an engine", delta.version, delta.label, self._weights)
        self.version = delta.version
        return delta.version


def fill_disk(machine):
    machine.disk.capacity_bytes = machine.disk.used_bytes


def slot_files(machine, slots="*"):
    return sorted((machine.home / "slots" / STREAM).glob(f"{slots}/*.safetensors"))
