"""Everything that talks to the local daemon finds it by the same rule."""

import os
import pickle
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from patchswarm import AsyncClient, BadInputError, Client, Publisher
from patchswarm.daemon.cli import main
from patchswarm.daemon.client import probe, train_notes
from patchswarm.daemon.client.daemon_address import find_daemon
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.integrations.settings import Settings
from patchswarm.daemon.serve.train import seat_in


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("PATCHSWARM_SOCKET", raising=False)
    monkeypatch.setenv("PATCHSWARM_HOME", "")
    monkeypatch.setattr(train_notes, "_PLACES", (tmp_path / "missing", tmp_path))
    (tmp_path / ".patchswarm").mkdir()
    return tmp_path / ".patchswarm"


@pytest.mark.parametrize("socket", ["run/api.sock", "/run/api.sock", "~/api.sock"])
def test_the_configured_socket_is_the_one_that_the_daemon_opens(home, socket):
    (home / "config.toml").write_text(f'\ufeff[local]\nsocket = "{socket}"\n', encoding="utf-8")
    assert find_daemon() == Config.load(Home.at(home)).local.socket


@pytest.mark.parametrize("config", [None, b"", b"[local", b"\xff", b"local = 3", b"[local]\nsocket = 3"])
def test_without_a_usable_setting_the_socket_is_in_the_home(home, config):
    if config is not None:
        (home / "config.toml").write_bytes(config)
    assert find_daemon() == home / "patchswarm.sock"


def test_an_argument_beats_the_environment_which_beats_a_hint_and_the_home(home, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_HOME", "~/other")
    assert find_daemon() == home.parent / "other/patchswarm.sock"
    assert find_daemon(home=home) == home / "patchswarm.sock"
    assert find_daemon(hint="/gateway.sock") == Path("/gateway.sock")
    monkeypatch.setenv("PATCHSWARM_SOCKET", "~/named.sock")
    assert find_daemon(hint="/gateway.sock", home=home) == home.parent / "named.sock"
    assert find_daemon("/given.sock") == Path("/given.sock")
    assert find_daemon("http://127.0.0.1:7341") == "http://127.0.0.1:7341"


async def test_all_callers_reach_a_daemon_whose_socket_is_configured(api, home, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_HOME", str(home))
    made = CliRunner().invoke(
        main, ["init", "--site", "a", "--listen", "127.0.0.1:7340", "--socket", str(api.api.socket)]
    )
    assert made.exit_code == 0, made.output
    api.commit(1)
    for client in (Client(), Publisher("qwen").client, Settings("qwen").client()):
        assert client.version("qwen").version == 1
    async with AsyncClient() as client:
        assert (await client.version("qwen")).version == 1
    assert probe.main(["healthz"]) == 0
    assert "step 1" in CliRunner().invoke(main, ["versions", "--stream", "qwen"]).output


def training(home, job):
    return seat_in(home.parent / "scratch", "train-a", job, lambda _: True)


@pytest.mark.parametrize(("of_train", "own"), [("", ""), ("~/image", "~/image/"), ("~/image", "")])
def test_a_process_that_train_did_not_start_finds_its_daemon(api, home, monkeypatch, of_train, own):
    monkeypatch.setenv("PATCHSWARM_HOME", of_train)
    with training(home, "one") as seat, training(home, "one"):
        monkeypatch.setenv("PATCHSWARM_HOME", own)
        line = f"init --home {seat.home.root} --site a --listen 127.0.0.1:7340 --socket {api.api.socket}"
        assert CliRunner().invoke(main, line).exit_code == 0
        api.commit(1)
        assert Publisher("qwen").client.version("qwen").version == 1
        assert "step 1" in CliRunner().invoke(main, "versions --stream qwen").output
    assert find_daemon() != api.api.socket


def test_train_stands_in_neither_for_a_real_home_nor_for_another_folder(home):
    with training(home, "one"):
        assert find_daemon(home=home / "typo") == home / "typo/patchswarm.sock"
        (home / "format").touch()
        assert find_daemon() == home / "patchswarm.sock"


def test_among_several_trainers_only_a_jobs_name_or_a_home_chooses(home, monkeypatch):
    with training(home, "one") as one, training(home, "two") as two:
        with pytest.raises(BadInputError, match=rf"{one.home.root} \(job one\), {two.home.root} \(job two\)"):
            Client()
        assert "several trainers" in CliRunner().invoke(main, "status").output
        assert probe.main(["healthz"]) == 1
        assert find_daemon(home=one.home.root).parent == one.home.root
        for job, found in [("two", two.home.root), ("three", home)]:
            monkeypatch.setenv("PATCHSWARM_JOB", job)
            assert find_daemon().parent == found


def test_the_notes_of_a_killed_trainer_and_of_other_users_are_ignored(home, monkeypatch):
    with train_notes.noted(home / "killed", "one") as folder:
        shutil.copy(*folder.iterdir(), folder / "left")
    assert (find_daemon().parent, list(folder.iterdir())) == (home, [])
    with training(home, "two"):
        folder.chmod(0o777)
        assert find_daemon().parent == home
        folder.chmod(0o700)
        folder.rename(folder.with_name("patchswarm-trainers-54321"))
        monkeypatch.setattr(os, "geteuid", lambda: 54321)
        assert find_daemon().parent == home


def test_a_publisher_that_is_sent_to_another_node_uses_the_daemon_there(home, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_SOCKET", str(drivers := home / "driver/patchswarm.sock"))
    found, named = pickle.dumps(Publisher("qwen")), pickle.dumps(Client(drivers))
    monkeypatch.delenv("PATCHSWARM_SOCKET")
    with training(home, "one") as seat:
        assert pickle.loads(found).client.socket.parent == seat.home.root
    drivers.parent.mkdir()
    assert (passed_on := pickle.loads(found)).client.socket == drivers
    monkeypatch.setenv("PATCHSWARM_SOCKET", "/worker.sock")
    assert pickle.loads(pickle.dumps(passed_on)).client.socket == Path("/worker.sock")
    assert pickle.loads(named).socket == drivers
