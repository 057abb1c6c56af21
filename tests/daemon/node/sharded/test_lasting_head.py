"""Nodes with a publish token publish through a head that runs no rank. The daemons are real."""

import contextlib
import datetime as dt
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from daemon.conftest import WAIT_S, fleet_of
from daemon.node.sharded.conftest import tensors
from daemon.node.sharded.members import get, joined, sockets, total
from local_fleet import Node, clean_environment, free_port
from msgspec.structs import replace
from safetensors.numpy import save_file
from support.checkpoints import files_of
from support.ranks.socket_ranks import LAYOUT, SIZE, Ranks, lose_step, save_step, steps
from support.timing import wait_until

from patchswarm import Publisher
from patchswarm.daemon.cli.weights.train import _is_usable
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.integrations import slime
from patchswarm.daemon.integrations.verl import PatchswarmCheckpointEngine
from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.ipc.errors import InvalidRequestError, NotPublisherError, PublishBusyError, UnavailableError
from patchswarm.daemon.node.pki.identity import Identity, write_membership
from patchswarm.daemon.node.pki.publish_right import PublishRight
from patchswarm.daemon.serve.train import seat_in
from patchswarm.daemon.trainer.errors import LayoutChangedError
from patchswarm.daemon.trainer.publisher import declarer_of
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.wire.enrollment import decode_token, encode_token

TRAINER = """
import os, signal, sys, numpy, patchswarm
assert "PATCHSWARM_JOIN_TOKEN" not in os.environ

def last_step(*_):
    print(patchswarm.Publisher(os.environ["PATCHSWARM_STREAM"]).publish({"w": numpy.arange(9999)}), flush=True)
    sys.exit(42)

signal.signal(signal.SIGTERM, last_step)
print(os.environ["PATCHSWARM_HOME"], flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def fleet(request):
    with fleet_of(request, {"host": "rollouts"}) as fleet:
        yield fleet
        for node in fleet.nodes.values():
            assert "Traceback" not in node.log.read_text(), node.log.read_text()


def rights(host, stream):
    """Return the nodes besides the head that may control this stream's generation, and that of no other."""
    others = [each for each in json.loads(get(host, "/v1/controllers"))["controllers"] if not each["issuer"]]
    assert not any(each["granted_by"] for each in others)
    return {each["node"] for each in others if each["publishes"] == [stream]}


@pytest.mark.extended
def test_only_the_latest_job_with_a_valid_token_publishes(fleet, monkeypatch, tmp_path):
    head, host, data = fleet.head, fleet.nodes["host"], steps()
    token = head.invite("--publish", "s")
    old, both, new = joined(fleet, token, "old", "both", "new")
    ids = {node: node.client.node().node for node in (old, both, new, host)}
    (tmp_path / "weights").write_bytes(b"stale")

    def begin(job, *nodes):
        monkeypatch.setenv("PATCHSWARM_JOB", job)
        return Ranks(sockets(*nodes), next(data))

    def step(job, *nodes):
        with begin(job, *nodes) as ranks:
            result = ranks.commit()
        barrier = nodes[0].client.wait_fleet("s", until="committed", timeout_s=WAIT_S)
        assert (barrier.version, barrier.reached, barrier.total) == (result.version, 1, 1)
        fleet.check(host, "s", result.version, files_of_bytes(tmp_path / "truth", ranks.data))
        return result

    def grant(job, *nodes, stream="s"):
        with Channel(nodes[0].client.socket, stream, WAIT_S, job=job) as channel:
            return channel.call(m.Begin(LAYOUT, "", [bytes.fromhex(ids[node]) for node in nodes]), m.Granted)

    wait_until(lambda: rights(host, "s") == {ids[old], ids[both], ids[new]})
    Channel(old.client.socket, "s", WAIT_S, job="slow to load").close()
    assert step("first", old, both).version == 1
    assert 0 < step("first", old, both).patch_bytes < SIZE / 20
    assert head.client.status("s").state == new.client.status("s").state == "seeding"
    assert sum(path.stat().st_size for path in (head.home / "slots").rglob("*") if path.is_file()) < SIZE / 20

    late = grant("first", old, both)
    with begin("first", old, both) as hung:
        parts = hung.seal()
        with pytest.raises(PublishBusyError):
            grant("first", both)
        with begin("second", both, new) as ranks:
            with pytest.raises(NotPublisherError, match="first is superseded"):
                hung.commit(parts)
            with Channel(both.client.socket, "s", WAIT_S) as rank, pytest.raises(NotPublisherError, match="superseded"):
                rank.call(m.Join(late, LAYOUT, []), m.Joined)
            assert ranks.commit().version == 3
    fleet.check(host, "s", 3, files_of_bytes(tmp_path / "truth", ranks.data))
    wait_until(lambda: rights(host, "s") == {ids[both], ids[new]})

    head.kill()
    with pytest.raises(UnavailableError, match=r"cannot be reached.*Publisher\.for_training"):
        grant("second", both, new)
    head.start()
    for job, node in [("first", old), ("first", both), ("slow to load", old), ("", old)]:
        with pytest.raises(NotPublisherError, match="superseded"):
            grant(job, node)
    monkeypatch.setenv("PATCHSWARM_JOB", "first")
    with pytest.raises(NotPublisherError, match="first is superseded"):
        both.client.publish(tmp_path, stream="s", allow_incomplete=True)
    with pytest.raises(NotPublisherError, match="no publisher key"):
        grant("third", host)
    with pytest.raises(NotPublisherError, match=f"node {ids[host][:8]}.* may not publish"):
        grant("third", new, host)
    with pytest.raises(NotPublisherError, match="for stream s, not other"):
        grant("third", new, stream="other")
    assert step("second", both, new).version == 4, "a refused job supersedes nobody"

    with begin("second", both, new) as ranks:
        head.command("invite", "--withdraw", token)
        with pytest.raises(NotPublisherError, match="withdrawn"):
            ranks.commit()
    wait_until(lambda: not rights(host, "s"))
    assert head.client.status("s").head.version == 4
    for node in (old, both, new):
        node.stop()


@pytest.mark.extended
def test_a_later_attempt_ends_the_publish_of_the_one_that_it_replaces(fleet):
    old, new = joined(fleet, fleet.head.invite("--publish", "tries"), "stale", "replacement")

    def begin(node, job):
        channel = channels.enter_context(Channel(node.client.socket, "tries", WAIT_S, job=job))
        channel.call(m.Begin(LAYOUT, "", [bytes.fromhex(node.client.node().node)]), m.Granted)

    with contextlib.ExitStack() as channels:
        begin(old, "job\0ray:1")
        with pytest.raises(PublishBusyError):
            begin(new, "job")
        begin(new, "job\0ray:2")
        with pytest.raises(NotPublisherError, match="ray:1 of job job is superseded"):
            begin(new, "job\0ray:1")
    for node in (old, new):
        node.stop()


def files_of_bytes(folder, data):
    folder.mkdir(exist_ok=True)
    (folder / "weights").write_bytes(data)
    return files_of(folder)


@pytest.mark.extended
def test_one_process_publishes_tensors_and_directories_as_small_patches(fleet, tmp_path, monkeypatch):
    host, (node,) = fleet.nodes["host"], joined(fleet, fleet.head.invite("--publish", "plain"), "plain")
    publisher, rng = Publisher("plain", client=node.client), np.random.default_rng(0)
    state = {"w": rng.random(2_500_001).astype(np.float16), "odd": np.ones(3, np.uint8), "none": np.ones((0, 2))}
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "empty").touch()
    ways = [
        lambda: publisher.publish(state),
        lambda: publisher.publish(state),
        lambda: publisher.publish_async(state).result(),
        lambda: publisher.publish(tmp_path),
    ]
    for version, publish in enumerate(ways, 1):
        state["w"].view(np.uint16)[rng.integers(0, 2_500_001, 3000)] += 1
        save_file(state, tmp_path / "model.safetensors")
        publisher.declare({"max_logprobs": version})
        assert (publish(), publisher.last.engine_settings) == (version, declarer_of(publisher).declaration.encode())
        assert version == 1 or publisher.last.patch_bytes < publisher.last.full_bytes / 100
        assert publisher.wait_fleet(until="committed", timeout_s=WAIT_S).reached == 1
        with host.client.lease("plain", version) as lease:
            assert tensors(lease.path) == tensors(tmp_path)
    assert node.publish(tmp_path, "plain", "--version", "9")["changed_elements"] == 0
    fleet.check(host, "plain", 9, files_of(tmp_path))
    assert publisher.publish(state) == 10, "a single command supersedes nobody"
    assert PatchswarmCheckpointEngine(0, is_master=True, stream="plain", socket=node.client.socket).prepare() == {
        "after": (publisher.last.epoch, 10)
    }

    restarts, args = [], SimpleNamespace(patchswarm_stream="plain", patchswarm_socket=str(node.client.socket))
    monkeypatch.setattr(slime, "_announce_restart", lambda _, version: restarts.append(version))
    for number in (5, 6, 1):
        slime.publish_weights(args, shutil.copytree(tmp_path, fleet.root / f"weight_v{number:06}"), [])
    assert restarts == [13]

    with pytest.raises(LayoutChangedError):
        publisher.publish({"other": state["w"]})
    with pytest.raises(InvalidRequestError, match="register it on the head"):
        publisher.publish(state, base=True)
    with pytest.raises(NotPublisherError, match="keys or tokens"):
        node.client.publish(node.home / "keys", stream="plain", allow_incomplete=True)
    assert "on its head" in node.command("invite", "--publish", "plain", expect=8).stderr

    node.stop()
    PublishRight("other", PublishRight.load(node.home / "keys").head).save(node.home / "keys")
    node.start()
    with pytest.raises(NotPublisherError, match="may not publish stream other"):
        node.client.publish(tmp_path, stream="other")
    node.stop()


@pytest.mark.slow
@pytest.mark.usefixtures("patient_peers")
def test_a_trainer_outlasts_a_restore_of_its_far_head_which_takes_no_copy(own_fleet, tmp_path):
    fleet, head = own_fleet, own_fleet.head
    token, hosts = head.invite("--publish", "s"), [fleet.add(name, head.site) for name in ("h1", "h2")]
    head.command("backup", tmp_path / "backup")
    node = fleet.nodes["trainer"] = Node(fleet.root, "trainer", "far")
    node.join(token)
    node.start()
    publisher = Publisher("s", client=node.client, retry_s=WAIT_S)
    state = {"w": np.random.default_rng(0).integers(0, 256, 8_000_000, np.uint8)}
    publisher.publish(state)
    assert publisher.wait_fleet(until="committed", timeout_s=WAIT_S).reached == 2
    assert 8e6 < total(node, "sent_bytes") < 12e6, "the head's site imports one copy"

    head.kill()
    state["w"][::1000] += 1
    pending = publisher.publish_async(state)
    shutil.rmtree(head.home)
    head.command("restore", tmp_path / "backup")
    head.start()
    assert pending.result() == 2
    assert publisher.last.ratio > 100
    assert publisher.wait_fleet(until="committed", timeout_s=WAIT_S).reached == 2
    with hosts[0].client.lease("s", 2) as lease:
        assert tensors(lease.path)["w"]["data"] == state["w"].tobytes()
    assert '"message":"committed"' not in head.log.read_text()
    assert sum(path.stat().st_size for path in (head.home / "chunks").glob("*/*")) < 1e6


@pytest.mark.slow
def test_train_keeps_the_daemon_until_the_last_step_has_left(fleet):
    host, token = fleet.nodes["host"], fleet.head.invite("--publish", "last")
    line = [*host.program, "train", "--dir", fleet.root / "local", "--listen", "127.0.0.1:0"]
    line += "--address", fleet.head.address
    token = encode_token(replace(decode_token(token), addresses=(f"127.0.0.1:{free_port()}",)))  # the head has moved
    environment = clean_environment() | {"PATCHSWARM_JOIN_TOKEN": token, "PATCHSWARM_JOB": "one"}

    def train(*arguments, **variables):
        return subprocess.run(
            [*line, *arguments], env=environment | variables, capture_output=True, text=True, check=False
        )

    host.stop()
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*line, sys.executable, "-P", "-c", TRAINER], env=environment, text=True, **pipes) as task:
        try:
            home = task.stdout.readline()
            assert home, task.stderr.read()
            assert train("printenv", "PATCHSWARM_HOME").stdout == home, "a job's tasks share the node's daemon"
            assert train("printenv", "PATCHSWARM_HOME", PATCHSWARM_JOB="two").stdout == home[:-2] + "1\n"
            task.terminate()
            assert task.stdout.readline() == "1\n"
            assert any("only this node has its part of version 1" in each for each in task.stderr)
            task.send_signal(signal.SIGINT)
            assert task.wait(WAIT_S) == 42
        finally:
            task.kill()
    owner = Path(home.strip()).with_suffix(".owner")
    hurried = train("--linger", "0", "true")
    assert (hurried.returncode, home.strip() in hurried.stderr.splitlines()[-1]) == (10, True)
    assert owner.read_text() == "one", "which keeps the home from being deleted"
    host.start()
    assert train("true").returncode == 0
    assert not owner.read_text()
    with host.client.lease("last", 1) as lease:
        assert tensors(lease.path)["w"]["data"] == np.arange(9999).tobytes()

    fleet.head.command("invite", "--withdraw", token)
    for text, code, reason in [(token, 8, "withdrawn"), (fleet.head.invite(), 3, "no right"), ("", 3, "no token")]:
        refused = train("echo", "ran", PATCHSWARM_JOIN_TOKEN=text)
        assert (refused.returncode, refused.stdout) == (code, "")
        assert reason in refused.stderr.splitlines()[-1]


def test_a_job_passes_over_a_damaged_home_and_deletes_those_that_nothing_needs(fleet):
    folder = fleet.root / "homes"
    for name, job in [("a-0", ""), ("stranded-0", "killed"), ("recent-0", ""), ("busy-0", "")]:
        (folder / f"train-{name}").mkdir(mode=0o700, parents=True)
        (owner := folder / f"train-{name}.owner").write_text(job)
        os.utime(owner, None if name == "recent-0" else (0, 0))
    (node := Node(fleet.root, "expired", "a")).join(fleet.head.invite("--publish", "expired"))
    home = Home.at(node.home.replace(folder / "train-a-0"))
    assert _is_usable(home)
    issuing, key = Identity.load(Home.at(fleet.head.home)).issuing, Identity.load(home).node_public_key
    write_membership(home.keys, *issuing.issue(key, dt.datetime.now(dt.UTC), dt.timedelta(0)))
    assert _is_usable(home), "it can rejoin"
    (home.keys / "node.key").unlink()
    with Home.at(folder / "train-busy-0").lock(), seat_in(folder, "train-a", "job", _is_usable) as seat:
        assert seat.home.root.name == "train-a-1"
    assert {path.name for path in folder.glob("*/")} == {"train-stranded-0", "train-recent-0", "train-busy-0"}


@pytest.mark.slow
def test_a_restored_head_refuses_the_jobs_that_were_superseded_after_its_backup(own_fleet, tmp_path, monkeypatch):
    head = own_fleet.head
    (node,) = joined(own_fleet, head.invite("--publish", "s"), "trainer")

    def publish(job):
        monkeypatch.setenv("PATCHSWARM_JOB", job)
        return Publisher("s", client=node.client, retry_s=WAIT_S).publish({"w": np.arange(9)})

    publish("first")
    head.command("backup", tmp_path / "backup")
    assert [publish("second"), publish("third")] == [2, 3]
    head.kill()
    shutil.rmtree(head.home)
    head.command("restore", tmp_path / "backup")
    head.start()
    for job in ("first", "second"):
        with pytest.raises(NotPublisherError, match="superseded"):
            publish(job)
    assert [publish("third"), publish("fourth")] == [4, 5]
    with pytest.raises(NotPublisherError, match="superseded"):
        publish("third")


@pytest.mark.slow
@pytest.mark.parametrize("successor", ["new", "survivor"])
@pytest.mark.usefixtures("patient_peers")
def test_a_job_that_is_killed_with_its_last_step_costs_the_hosts_no_snapshot(own_fleet, tmp_path, successor):
    fleet, head, data = own_fleet, own_fleet.head, steps()
    host, token = fleet.add("host", head.site), head.invite("--publish", "s")
    survivor, killed = joined(fleet, token, "survivor", "killed")
    with Ranks(sockets(survivor, killed), next(data)) as ranks:
        ranks.commit()
    assert host.client.wait("s", 1, WAIT_S)
    assert lose_step(survivor, killed, next(data)) == 2
    (node,) = joined(fleet, token, "new") if successor == "new" else (survivor,)
    assert host.client.version("s").version == 1

    for version in (3, 4):
        save_step(tmp_path, next(data))
        result = node.client.publish(tmp_path, stream="s", allow_incomplete=True)
        assert (result.version, result.warnings) == (version, [])
        assert result.patch_bytes < SIZE / 10
        fleet.check(host, "s", version, files_of(tmp_path))
    assert SIZE < total(host, "received_bytes") < 1.3 * SIZE
