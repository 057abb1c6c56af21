"""Which hosts `patchswarm fleet` lists."""

import re
from types import SimpleNamespace

from click.testing import CliRunner

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.cli.monitoring import fleet
from patchswarm.daemon.ipc.fleet import FleetHost


def test_another_node_of_an_engine_is_listed_only_with_a_problem_of_its_own(monkeypatch):
    def host(name, role, problem="", online=True):
        facts = {"node": name, "site": "b", "source": "report", "last_contact_s": 1}
        return FleetHost(name=name, role=role, online=online, problem=problem, **facts)

    hosts = [
        host("first", "rollout"),
        host("healthy", "worker"),
        host("full", "worker", "no space left"),
        host("replaced", "worker", "no space left", online=False),
    ]
    client = SimpleNamespace(fleet=lambda stream: SimpleNamespace(hosts=hosts, formats=[]))
    monkeypatch.setattr(fleet, "client_of", lambda home, socket: client)
    lines = CliRunner().invoke(main, ["fleet", "--stream", "qwen"]).output.splitlines()[1:]
    assert [line.split()[0] for line in lines] == ["first", "full"]
    assert lines[1].endswith("no space left")


def test_a_release_is_shown_as_text_and_never_guessed(monkeypatch):
    facts = {"name": "h", "node": "n", "site": "b", "role": "rollout", "online": True, "source": "report"}
    said = [{"release": "0.4.0"}, {"release": "older"}, {"release": "\x1b[2J\n"}, {}]  # an older daemon says nothing
    hosts = [FleetHost(**facts, last_contact_s=1, **each) for each in said]
    client = SimpleNamespace(fleet=lambda stream: SimpleNamespace(hosts=hosts, formats=[]))
    monkeypatch.setattr(fleet, "client_of", lambda home, socket: client)
    lines = CliRunner().invoke(main, ["fleet", "--stream", "qwen"]).output.splitlines()
    assert [line.split()[3] for line in lines] == ["RELEASE", "0.4.0", "older", r"\x1b[2J\n", "?"]


def test_an_earlier_trainer_node_does_not_look_like_a_lost_rollout_host(monkeypatch):
    facts = {"name": "h", "node": "n", "site": "b", "online": False, "source": "record", "last_contact_s": 1}
    hosts = [FleetHost(**facts, role=role) for role in ("publisher", "rollout")]
    client = SimpleNamespace(fleet=lambda stream: SimpleNamespace(hosts=hosts, formats=[]))
    monkeypatch.setattr(fleet, "client_of", lambda home, socket: client)
    lines = CliRunner().invoke(main, ["fleet", "--stream", "qwen"]).output.splitlines()[1:]
    assert [line.partition(" ago")[2].strip() for line in lines] == ["publisher, offline", "offline"]


def test_traffic_is_shown_where_it_is_known(monkeypatch):
    facts = {"name": "h", "node": "n", "site": "b", "role": "rollout", "online": True, "source": "report"}
    far = {"round_trip_s": 0.1503, "rollout_received_bytes": 600 * 1024, "rollout_sent_bytes": 4 * 2**20}
    far |= {"tunnel_received_bytes": 2**19, "tunnel_sent_bytes": 2**20}
    idle = {"round_trip_s": 0.0, "rollout_received_bytes": 0, "rollout_sent_bytes": 0}
    hosts = [FleetHost(**facts, last_contact_s=1, **each) for each in (far, idle, {})]
    client = SimpleNamespace(fleet=lambda stream: SimpleNamespace(hosts=hosts, formats=[]))
    monkeypatch.setattr(fleet, "client_of", lambda home, socket: client)
    lines = CliRunner().invoke(main, ["fleet", "--stream", "qwen"]).output.splitlines()
    assert [re.split("  +", line)[7:11] for line in lines] == [
        ["RTT", "IN", "OUT", "TUNNEL"],
        ["150.3 ms", "600 KiB", "4 MiB", "1.5 MiB"],
        ["0.0 ms", "0 B", "0 B", "-"],
        ["-", "-", "-", "-"],
    ]
