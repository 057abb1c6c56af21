"""`--status-page` turns the page on, and only `status-page` prints its token."""

import socket
import urllib.request
from urllib.parse import parse_qs, urlsplit

import pytest
from daemon.nodes import free_port
from local_fleet import Node

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.errors import BadInputError, Exit
from patchswarm.daemon.node.pki import enrollment

INIT = "init", "--site", "a", "--listen", "127.0.0.1:7340"


@pytest.mark.extended
def test_the_link_opens_the_page_of_a_new_head(run, root):
    head, port = Node(root, "head", "a"), free_port()
    said = run("init", "--site", "a", "--listen", head.address, "--status-page", f":{port}", home=head.home).output
    assert f"patchswarm status-page --home {head.home}" in said
    link = urlsplit(run("status-page", home=head.home).stdout.strip())
    (token,) = parse_qs(link.fragment)["token"]
    assert (link.netloc, token) == (f"127.0.0.1:{port}", (head.home / "token").read_text().strip())
    head.start()
    try:
        request = urllib.request.Request(f"http://{link.netloc}/v1/node", headers={"Authorization": f"Bearer {token}"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            assert response.status == 200
        said += run("status", home=head.home).output + run("status", "--json", home=head.home).output
    finally:
        head.stop()
    assert token not in said + head.log.read_text()


def test_a_token_of_the_users_own_survives_in_the_link(run, tmp_path):
    run(*INIT, "--status-page", "[::1]:7341", home=tmp_path / "new")
    (tmp_path / "new/token").write_text("a+b&c#d" * 8)
    link = urlsplit(run("status-page", home=tmp_path / "new").stdout.strip())
    assert (link.netloc, parse_qs(link.fragment)) == ("[::1]:7341", {"token": ["a+b&c#d" * 8]})


def test_the_page_is_off_unless_it_is_asked_for(run, tmp_path):
    assert "status" not in run(*INIT, home=tmp_path / "new").output.replace(str(tmp_path), "")
    assert Config.load(Home.at(tmp_path / "new")).local.tcp == ""
    result = run("status-page", home=tmp_path / "new", code=Exit.HOME)
    assert (result.stdout, "under [local]" in result.stderr) == ("", True)


@pytest.mark.parametrize("address", ["0.0.0.0:7341", "example.org:7341", "7341", ":0"])
def test_only_a_loopback_address_is_accepted(run, tmp_path, address):
    result = run(*INIT, "--status-page", address, home=tmp_path / "new", code=Exit.USAGE)
    assert "127.0.0.1:7341" in result.stderr
    assert not (tmp_path / "new").exists()


@pytest.fixture
def joined(monkeypatch):
    """The [local] sections of the joins, none of which reaches a head."""
    sections = []

    async def join(_token, _home, *, local, **_options):
        sections.append(local)
        raise BadInputError("far enough")

    monkeypatch.setattr(enrollment, "join", join)
    return sections


def test_join_takes_it_too(run, tmp_path, joined):
    run("join", "token", "--site", "b", "--status-page", ":7341", home=tmp_path / "new", code=Exit.BAD_INPUT)
    assert joined == [{"tcp": "127.0.0.1:7341"}]


def test_serve_takes_it_and_spends_no_token_on_a_port_that_is_in_use(run, tmp_path, joined, monkeypatch):
    engine = tmp_path / "engine/bin/vllm"
    engine.parent.mkdir(parents=True)
    engine.touch(0o755)
    monkeypatch.setattr("patchswarm.daemon.telemetry.logs.configure", lambda *_: None)
    monkeypatch.setattr("patchswarm.daemon.cli.serving.serve._report_support", lambda _: None)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        line = ["serve", "--join=token", "--site=b", "--stream=s", "--engine=vllm", f"--engine-env={engine.parents[1]}"]
        line += ["--rebuild=each-step", f"--gateway-listen=127.0.0.1:{free_port()}", f"--status-page={address}"]
        assert "--status-page" in run(*line, home=tmp_path / "new", code=Exit.IN_USE).stderr
    run(*line, home=tmp_path / "new", code=Exit.BAD_INPUT)
    assert joined == [{"tcp": address}]
