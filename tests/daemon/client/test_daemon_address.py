"""Everything that talks to the local daemon finds it by the same rule."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from patchswarm import AsyncClient, Client, Publisher
from patchswarm.daemon.cli import main
from patchswarm.daemon.client import probe
from patchswarm.daemon.client.daemon_address import find_daemon
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.integrations.settings import Settings


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("PATCHSWARM_SOCKET", raising=False)
    monkeypatch.setenv("PATCHSWARM_HOME", "")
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
