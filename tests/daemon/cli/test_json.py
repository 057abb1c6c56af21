"""`--json`: every command has it, and then prints JSON documents, one a line, and nothing else."""

import asyncio
import json
import time

import click
import pytest
from daemon.nodes import free_port, make_head
from daemon.single import head_of, member_of
from local_fleet import Node
from support.checkpoints import model, write

from patchswarm.daemon.cli import app
from patchswarm.daemon.gateway import main as gateway_run
from patchswarm.daemon.node import main as daemon_run
from patchswarm.daemon.node.pki import enrollment
from patchswarm.daemon.trainer.slime import exporter
from patchswarm.daemon.trainer.watch import watcher as trainer_run
from patchswarm.daemon.trainer.watch.watcher import Event
from patchswarm.protocol.wire.manifest import StreamRecord
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign

NODE = "ab" * 32


def commands(group=app.main, before=()):
    """Every command that does something, by the words that name it."""
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands(command, (*before, name))
        else:
            yield " ".join((*before, name)), command


LINES = {
    "init": "--site s --listen 127.0.0.1:{port}",
    "invite": "",
    "join": "token --site s",
    "daemon": "",
    "revoke": NODE,
    "issuer": "",
    "publisher adopt": "mine",
    "publisher rotate": "",
    "publisher confirm": "",
    "publish": "{directory} --stream qwen",
    "watch": "{directory} --stream qwen",
    "pull": "--stream qwen --out {directory}/out",
    "status": "",
    "status-page": "",
    "versions": "--stream qwen",
    "verify": "--stream qwen",
    "peers": "",
    "inspect": "--dirs {directory} {directory}",
    "gateway": "--stream qwen --engine openai --engine-url http://127.0.0.1:9 --listen 127.0.0.1:{port}",
    "write-deltas": "{directory} --stream qwen --once",
    "completion": "bash",
}
LIVE = {
    "fleet": "--stream qwen",
    "wait": "--stream qwen --until committed",
    "rollback": "--stream qwen --to 1",
    "pin": "--stream qwen --version 1",
    "unpin": "--stream qwen --version 1",
    "backup": "{directory}/backup.tar.gz",
    "control grant": "{member}",
    "control list": "",
    "control withdraw": "{member}",
    "vouch grant": "{member}",
    "vouch list": "",
    "vouch withdraw": "{member}",
    "stream list": "",
    "stream free": "other --yes",
    "stream delete": "qwen --yes",
    "restore": "{directory}/backup.tar.gz",
    "leave": "--yes",
}
"""Commands that run against real daemons, in this order."""
LONG_RUNNING = {"check", "compile", "head", "route", "serve", "train"}
THROUGH_A_ROUTER = {"hold", "release"}
"""tests/daemon/route/test_holds.py reads their JSON."""
SILENT = {"daemon", "gateway"}
"""They print nothing: they log, in JSON."""


@pytest.fixture
def own(tmp_path):
    """A head of this test's own: some commands change its keys."""
    return make_head(tmp_path / "own")


@pytest.fixture
def stand_ins(monkeypatch, own):
    """What goes on for ever, or talks to others, replaced by something that has ended before it began."""
    logs = []

    async def join(_token, home, **_options):
        return enrollment.Joined(own.identity.node_id, own.config, "head:1")

    class Exporter:
        def __init__(self, *_):
            self.left = [exporter.Folder(number=1, epoch=1, version=7, manifest="cd", full=True)]

        def __enter__(self):
            return self

        def __exit__(self, *_):
            pass

        def make(self, _wait_s):
            return bool(self.left)

        def show(self):
            return self.left.pop()

    def watch(_settings, _socket, _state, say):
        say(Event("published", "published step_1 as version 7", "step_1", 7, 10, 100))
        say(Event("refused", "refused step_2: empty", "step_2"))

    monkeypatch.setattr(enrollment, "join", join)
    monkeypatch.setattr(daemon_run, "run", lambda _home, log_format, bases: logs.append(log_format))
    monkeypatch.setattr(gateway_run, "run", lambda _section, _socket, _log, log_format: logs.append(log_format))
    monkeypatch.setattr(trainer_run, "run", watch)
    monkeypatch.setattr(exporter, "Exporter", Exporter)
    return logs


def test_there_is_a_line_here_for_every_command():
    assert {*LINES, *LIVE, *LONG_RUNNING, *THROUGH_A_ROUTER} == {name for name, _ in commands()}
    assert [name for name, command in commands() if not any("--json" in each.opts for each in command.params)] == []


@pytest.fixture
async def daemons(root):
    async with head_of(root) as head, member_of(head, root) as member:
        yield head, member


@pytest.mark.extended
async def test_commands_that_need_a_fleet_speak_json(daemons, root, tmp_path):
    head, member = daemons
    await head.publish("qwen", write(tmp_path / "model", model(layers=1, width=16)))
    await member.committed("qwen", 1)
    head.driver.set_follow(("qwen",))
    await head.driver.accept(ObjectKind.STREAM, sign(StreamRecord("other", 1, bytes(32)), head.identity.ca_key))
    leaving = Node(root, "leaving", "b")
    await asyncio.to_thread(lambda: leaving.join(Node(root, "head", "a").invite()))
    for name, arguments in LIVE.items():
        node = leaving if name == "leave" else Node(root, "restored" if name == "restore" else "head", "a")
        line = f"{name} {arguments} --json".format(directory=tmp_path, member=member.identity.node_id.hex()).split()
        assert isinstance(json.loads((await asyncio.to_thread(node.command, *line)).stdout), dict), name


@pytest.mark.parametrize("name", LINES)
def test_every_command_speaks_json(run, fake, own, stand_ins, tmp_path, name):
    directory = write(tmp_path / "model", model(layers=1, width=16))
    line = f"{name} {LINES[name]}".format(directory=directory, port=free_port()).split()
    home = None if name == "completion" else tmp_path / "new" if name in {"init", "join"} else own.home.root
    if name == "status-page":
        own.home.config.write_text(own.home.config.read_text().replace('# tcp = ""', 'tcp = ":7341"'))
    result = run(*line, "--json", home=home)
    documents = [json.loads(line) for line in result.stdout.splitlines()]
    assert all(isinstance(document, dict) for document in documents)
    assert bool(documents) is (name not in SILENT)
    assert stand_ins == (["json"] if name in SILENT else [])
    assert result.stderr == "" or name == "revoke"  # which says that no daemon has heard of it yet


def test_what_a_watch_says_has_facts_beside_the_words(run, fake, own, stand_ins, tmp_path):
    result = run("watch", tmp_path, "--stream", "qwen", "--json", home=own.home.root)
    first = json.loads(result.stdout.splitlines()[0])
    assert (first["event"], first["folder"], first["version"], first["patch_bytes"]) == ("published", "step_1", 7, 10)


def test_a_withdrawn_invite_is_named(run, own):
    run("invite", home=own.home.root)
    (invite,) = json.loads(run("invite", "--list", "--json", home=own.home.root).stdout)["invites"]
    said = run("invite", "--withdraw", invite["id"], "--json", home=own.home.root).stdout
    assert json.loads(said) == {"withdrawn": invite["id"]}


def test_keys_and_epochs_are_told(run, own):
    said = json.loads(run("issuer", "--json", home=own.home.root).stdout)
    assert len(bytes.fromhex(said["issuing_key"])) == 32
    assert said["not_after"] > time.time()
    assert json.loads(run("publisher", "adopt", "qwen", "--json", home=own.home.root).stdout) == {
        "stream": "qwen",
        "epoch": 1,
    }
    assert json.loads(run("publisher", "rotate", "--json", home=own.home.root).stdout) == {"streams": {"qwen": 2}}
