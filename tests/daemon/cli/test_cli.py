"""What the commands print, where, and with which exit code; what a daemon does is tested with real ones."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import click
import msgspec
import pytest
from click.testing import CliRunner
from daemon.cli.fakes import AWAY, FOLLOWING
from daemon.nodes import free_port

from patchswarm.daemon import errors
from patchswarm.daemon.cli import app, console, options
from patchswarm.daemon.cli.cluster.setup import engine_rebuild
from patchswarm.daemon.cli.serving.gateway import section_of
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import DEFAULT_PORT, Config
from patchswarm.daemon.errors import BadInputError, DaemonError, Exit, InUseError, reason
from patchswarm.daemon.ipc.errors import UnknownStreamError
from patchswarm.daemon.ipc.schemas import Progress
from patchswarm.daemon.node.pki import enrollment
from patchswarm.daemon.node.pki.term import Term
from patchswarm.protocol.wire.enrollment import decode_token

# -- init, join, invite ----------------------------------------------------------------------------------------------


def test_init_makes_a_home_and_says_what_to_do_next(run, tmp_path):
    home, listen = tmp_path / "new", f"127.0.0.1:{free_port()}"
    result = run("init", "--site", "us-east/a", "--listen", listen, home=home)
    assert re.search(rf"us-east/a .*{home}$", result.stdout.splitlines()[0])
    assert f"other nodes reach it at {listen}" in result.stdout
    assert f"patchswarm daemon --home {home}" in result.stdout
    assert Config.load(Home.at(home)).node.site == "us-east/a"


@pytest.mark.parametrize(
    ("advertised", "listen"),
    [
        ("203.0.113.5:443", "0.0.0.0:443"),
        ("head.example:7340", "0.0.0.0:7340"),
        ("[2001:db8::1]:7400", "[::]:7400"),
        ("127.0.0.1:7400", "127.0.0.1:7400"),
        ("127.0.0.1:7400 203.0.113.5:7400", "0.0.0.0:7400"),
        ("127.head.example:7400", "0.0.0.0:7400"),
    ],
)
def test_a_head_that_only_names_its_public_address_listens_where_that_arrives(run, tmp_path, advertised, listen):
    run("init", "--site", "a", *(f"--advertise={each}" for each in advertised.split()), home=tmp_path / "new")
    node = Config.load(Home.at(tmp_path / "new")).node
    assert (node.listen, node.addresses) == (listen, tuple(advertised.split()))


@pytest.mark.parametrize(
    ("given", "listen", "address"),
    [
        ("--advertise head.example", "0.0.0.0:7340", "head.example:7340"),
        ("--advertise 203.0.113.5 --listen :7400", "0.0.0.0:7400", "203.0.113.5:7400"),
        ("--advertise [2001:db8::1]", "[::]:7340", "[2001:db8::1]:7340"),
        ("--advertise localhost", "localhost:7340", "localhost:7340"),
    ],
)
def test_init_takes_a_host_without_a_port(run, tmp_path, given, listen, address):
    run("init", "--site", "a", *given.split(), home=tmp_path / "new")
    node = Config.load(Home.at(tmp_path / "new")).node
    assert (node.listen, node.addresses) == (listen, (address,))


def test_only_a_peer_listener_needs_host_and_port_and_a_port_alone_does_not_expose_a_service():
    assert options.PEER_PORT == DEFAULT_PORT
    for given, listen in {"h": "h:9000", "81": "127.0.0.1:81", ":81": "0.0.0.0:81"}.items():
        assert section_of(Config().gateway, {"listen": given}).listen == listen
    services = {"route --listen": 8100, "serve --gateway-listen": 9000}
    for name, command in app.main.commands.items():
        context = click.Context(command)
        for option in command.params:
            flag = option.opts[0]
            if flag.endswith("-listen") and name != "gateway":
                key = f"{name} {flag}"
                if key in services:
                    assert option.process_value(context, "h") == f"h:{services[key]}", key
                    assert option.process_value(context, "81") == "127.0.0.1:81", key
                else:
                    for bare in "h", "10.0.0.1", "::", "[::1]", "81":
                        with pytest.raises(click.BadParameter, match="write HOST:PORT"):
                            option.process_value(context, bare)
                assert option.process_value(context, ":81") == "0.0.0.0:81", key
            elif flag in {"--advertise", "--address", "--seed"} and option.multiple:
                expected = "h" if flag == "--advertise" else "h:7340"
                assert option.process_value(context, ["h", "h:1"]) == (expected, "h:1"), name


@pytest.mark.parametrize(("name", "flag"), [("init", "advertise"), ("join", "address"), ("restore", "seed")])
def test_an_ipv6_host_needs_brackets_so_that_a_port_is_not_taken_for_its_last_group(name, flag):
    context = click.Context(command := app.main.commands[name])
    (option,) = (each for each in command.params if f"--{flag}" in each.opts)
    for unclear in "2001:db8::1:7400", "::1:7400", "2001:db8::1":
        with pytest.raises(click.BadParameter, match="needs brackets"):
            option.process_value(context, [unclear])
    port = "" if flag == "advertise" else ":7340"
    read = option.process_value(context, ["::", "::1", "[2001:db8::1]", "[2001:db8::1]:7400"])
    assert read == (f"[::]{port}", f"[::1]{port}", f"[2001:db8::1]{port}", "[2001:db8::1]:7400")


@pytest.mark.parametrize(("place", "baseline"), [("home", "auto"), ("slot dir", "slot_dir"), ("volume", "slot_dir")])
def test_a_new_head_may_use_ram_unless_its_slots_have_a_place(run, tmp_path, monkeypatch, place, baseline):
    monkeypatch.setattr("patchswarm.daemon.config.sizing.is_on_volume", lambda _: place == "volume")
    given = ("--slot-dir", str(tmp_path / "slots")) if place == "slot dir" else ()
    run("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}", *given, home=tmp_path / "new")
    config = Config.load(home := Home.at(tmp_path / "new"))
    assert (config.storage.baseline, config.storage.rebuild, config.storage.slots) == (baseline, "on_demand", 2)
    assert engine_rebuild(home, config) == "each_step"


@pytest.mark.parametrize("folder", ["a%20b", "missing"])
def test_init_warns_of_a_missing_mirror_directory(run, tmp_path, folder):
    (tmp_path / "a b").mkdir()
    options = "--site", "a", "--listen", f"127.0.0.1:{free_port()}", "--mirror", f"file://{tmp_path}/{folder}"
    assert ("no such directory" in run("init", *options, home=tmp_path / "new").stderr) == (folder == "missing")


def test_commands_on_a_replaced_head_say_so(run, tmp_path):
    run("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}", home=(home := tmp_path / "new"))
    run("status", home=home, code=Exit.NOT_RUNNING)
    Term(home).see(1)
    for command in ("status", "peers", "fleet --stream s", "versions --stream s", "rollback --stream s --to 1"):
        assert "was replaced" in run(*command.split(), home=home, code=Exit.REFUSED).stderr
    run("status", "--socket", tmp_path / "other", home=home, code=Exit.NOT_RUNNING)


def test_init_tells_a_program_the_same(run, tmp_path):
    result = run(
        *(
            "init",
            "--site",
            "a",
            "--listen",
            "0.0.0.0:7340",
            "--advertise",
            "head:1",
            "--advertise",
            "head:2",
            "--json",
        ),
        home=tmp_path / "new",
    )
    told = json.loads(result.stdout)
    assert told["addresses"] == ["head:1", "head:2"]
    assert told["home"] == str(tmp_path / "new")
    assert len(told["node"]) == 64


def test_a_head_that_nobody_can_dial_is_warned_about(run, tmp_path):
    result = run("init", "--site", "a", "--listen", "0.0.0.0:7340", home=tmp_path / "new")
    assert "node.advertise" in result.stdout


@pytest.mark.parametrize(
    "arguments",
    [
        ("init", "--listen", "127.0.0.1:1"),
        ("init", "--site", "a"),
        ("init", "--site", "a", "--listen", "no where"),
        ("init", "--site", "a", "--listen", "127.0.0.1:1", "--advertise", "203.0.113.5.7340"),
        ("init", "--site", "a", "--advertise", "7340"),
        ("init", "--site", "a", "--advertise", "head.example:"),
        ("join", "token"),
        ("join", "--site", "a"),
        ("join", "token", "--site", "a", "--listen", "no where"),
        ("invite", "--ttl", "soon"),
        ("invite", "--uses", "0"),
        ("publish", "dir"),
        ("publish", "--stream", "s"),
        ("publish", "dir", "--stream", "s", "--version", "-1"),
        ("pull", "--stream", "s"),
        ("pull", "--stream", "s", "--out", "d", "--wait", "-1"),
        ("versions",),
        ("nonsense",),
    ],
    ids=" ".join,
)
def test_a_wrong_command_line_is_a_usage_error_and_makes_nothing(run, tmp_path, arguments):
    result = run(*arguments, home=tmp_path / "new", code=Exit.USAGE)
    assert result.stderr.startswith("Usage: ")
    assert result.stdout == ""
    assert not (tmp_path / "new").exists()


def test_invite_prints_the_token_and_nothing_else(run, head):
    result = run("invite", "--ttl", "2h", "--uses", "3")
    token = decode_token(result.stdout)
    assert result.stdout.count("\n") == 1
    assert token.issuer == head.identity.node_id
    assert token.addresses == head.config.node.addresses
    listed = json.loads(run("invite", "--list", "--json").stdout)["invites"]
    mine = next(invite for invite in listed if invite["id"] == token.invite.hex())
    assert mine["uses_left"] == 3


def test_invites_are_listed_and_withdrawn(run):
    token = decode_token(run("invite").stdout)
    listed = run("invite", "--list").stdout
    assert listed.startswith("INVITE")
    assert token.invite.hex() in listed
    assert "24 h" in listed
    run("invite", "--withdraw", token.invite.hex())
    assert token.invite.hex() not in run("invite", "--list").stdout
    result = run("invite", "--withdraw", token.invite.hex(), code=Exit.BAD_INPUT)
    assert re.search(rf"^error: no invite '{token.invite.hex()}'.*invite --list.*\n$", result.stderr)


@pytest.mark.parametrize("how", ["argument", "standard input", "environment"])
def test_join_takes_the_token_where_it_is_safest(run, tmp_path, monkeypatch, how):
    seen = []

    async def join(token, home, *, told, **options):
        told("looking for the head")
        seen.append((token.strip(), options))
        raise BadInputError("far enough")

    monkeypatch.setattr(enrollment, "join", join)
    tail = ("--site", "b", "--listen", "")
    options = {"code": Exit.BAD_INPUT, "home": tmp_path / "new"}
    if how == "argument":
        run("join", "the-token", *tail, **options)
    elif how == "standard input":
        run("join", "-", *tail, input="the-token\n", **options)
    else:
        run("join", *tail, env={"PATCHSWARM_JOIN_TOKEN": "the-token"}, **options)
    unset = {"advertise": (), "storage": {}, "local": {}, "addresses": (), "proxy": "", "no_proxy": ()}
    assert callable(seen[0][1].pop("locate"))
    assert seen == [("the-token", {"site": "b", "listen": "", "streams": None, **unset})]


# -- publish, pull, status, versions, peers --------------------------------------------------------------------------


def test_publish_prints_the_version_and_what_it_cost(run, fake, tmp_path):
    result = run("publish", tmp_path, "--stream", "qwen", "--label", "step 800", "--version", 8, "--base")
    asked = {"directory": tmp_path, "stream": "qwen", "version": 8, "label": "step 800", "base": True, "streamed": True}
    assert fake.asked == asked | {"allow_incomplete": False, "engine_settings": None}
    assert result.stdout.splitlines() == [
        "published qwen version 8 (step 800)",
        "  changed  0.261% (123,456 elements)",
        "  patch    239 KiB of 90.6 MiB, 387.8x smaller",
        "  seconds  read 0.12, encode 0.34",
    ]
    assert result.stderr == "", "no bars where there is no terminal"


def test_publish_quietly_prints_the_number_only(run, fake, tmp_path):
    result = run("publish", tmp_path, "--stream", "qwen", "-q")
    assert (result.stdout, result.stderr) == ("8\n", "")
    assert fake.asked["version"] is None


def test_publish_tells_a_program_everything(run, fake, tmp_path):
    result = run("publish", tmp_path, "--stream", "qwen", "--json")
    assert json.loads(result.stdout)["seconds"] == {"read": 0.12, "encode": 0.345}
    assert result.stderr == ""


def test_a_relative_directory_is_published_as_the_daemon_sees_it(run, fake, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run("publish", "checkpoint", "--stream", "qwen", "-q")
    assert fake.asked["directory"] == tmp_path / "checkpoint"


def test_pull_says_what_came_and_where_it_is(run, fake, tmp_path):
    result = run("pull", "--stream", "qwen", "--out", tmp_path / "out", "--version", 7, "--wait", "2.5")
    assert fake.asked == {"stream": "qwen", "out": tmp_path / "out", "version": 7, "wait_s": 2.5}
    assert result.stdout == f"pulled qwen version 7, 90.6 MiB, into {tmp_path / 'out'}\n"
    assert run("pull", "--stream", "qwen", "--out", tmp_path / "out", "-q").stdout == "7\n"
    told = json.loads(run("pull", "--stream", "qwen", "--out", tmp_path / "out", "--json").stdout)
    assert told["version"]["manifest"] == "ab" * 32


@pytest.mark.extended
def test_verify_shows_what_the_daemon_says_of_its_progress_to_whoever_looks_on(run, fake, monkeypatch):
    shown, asked = [], threading.Event()

    @contextlib.contextmanager
    def progress(*, quiet):
        assert not quiet
        yield lambda *seen: (shown.append(seen), asked.set())

    def status(stream):
        verifying = Progress(version=7, stage="verify", done_bytes=25, total_bytes=100)
        return msgspec.structs.replace(FOLLOWING, progress=verifying)

    verify = fake.verify
    monkeypatch.setattr(console, "is_watched", lambda *, quiet: not quiet)
    monkeypatch.setattr(console, "progress", progress)
    fake.status = status
    fake.verify = lambda *given, **options: (asked.wait(30), verify(*given, **options))[1]
    assert "/slots/qwen/v7" in run("verify", "--stream", "qwen").stdout
    assert set(shown) == {("verify", 25, 100)}
    shown.clear()
    run("verify", "--stream", "qwen", "--json")
    assert shown == []


def test_status_shows_streams_errors_and_peers(run, fake):
    assert run("status").stdout.splitlines() == [
        "problem: clock is slow",
        "STREAM  STATE     VERSION  LATEST  LAG      VERIFIED  PROGRESS",
        "qwen    fetching  7        9       2 (3 s)  yes       fetch 25%",
        "tiny    waiting   -        -       0        -         -",
        "qwen: fetching version 9: 25 B of 100 B, 5 B/s, about 15 s left",
        "qwen: last error: no peer had chunk 4",
        "",
        "PEER        SITE       CONNECTED  RTT MS  SENDING  LAST DOWNLOAD  CONNS  VERSIONS",
        "ffffffffff  -          no         -       -        -              0      -",
        "eeeeeeeeee  eu-west/b  yes        81.2    0 B/s    2.5 MiB/s      3      qwen 9",
    ]


def test_text_outside_the_locale_is_escaped(tmp_path):
    arguments = ["init", "--site", "\u6771\u4eac", "--listen", "127.0.0.1:1", "--home", str(tmp_path)]
    result = CliRunner(charset="latin-1").invoke(app.main, arguments)
    assert result.exit_code == 0
    assert r"of site \u6771\u4eac created" in result.stdout


def test_an_invite_that_is_expired_at_once_is_refused(tmp_path):
    result = CliRunner().invoke(app.main, ["invite", "--ttl", "0", "--home", str(tmp_path)])
    assert "greater than zero" in result.stderr


def test_peers_shows_what_is_held_against_each(run, fake, monkeypatch):
    struck = [msgspec.structs.replace(peer, strikes=3) for peer in fake.peers()]
    monkeypatch.setattr(fake, "peers", lambda: struck)
    headers, *rows = [line.split() for line in run("peers").stdout.splitlines()]
    assert headers[-3:] == ["CONNS", "STRIKES", "VERSIONS"]
    assert [row[-3:] for row in rows] == [["0", "3", "-"], ["3", "qwen", "9"]]


def test_status_tells_a_program_the_same(run, fake):
    told = json.loads(run("status", "--json").stdout)
    assert [stream["stream"] for stream in told["streams"]] == ["qwen", "tiny"]
    assert told["streams"][0]["lag"] == 2
    assert [peer["connected"] for peer in told["peers"]] == [True, False]
    assert told["problems"] == ["clock is slow"]
    assert json.loads(run("peers", "--json").stdout) == {"peers": told["peers"]}


def test_a_node_that_is_connected_to_nobody_says_what_is_wrong(run, fake, monkeypatch):
    assert "problem" not in run("peers").stdout
    monkeypatch.setattr(fake, "peers", lambda: [AWAY])
    assert run("peers").stdout.startswith("problem: clock is slow\n")


def test_an_empty_fleet_says_how_to_begin(run, fake, monkeypatch):
    monkeypatch.setattr(fake, "streams", list)
    monkeypatch.setattr(fake, "peers", list)
    result = run("status").stdout
    assert re.search(r"no streams.*'patchswarm publish", result)
    assert re.search(r"no peers.*'patchswarm invite'", result)


def test_versions_are_a_table(run, fake, monkeypatch):
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    header, row = run("versions", "--stream", "qwen").stdout.splitlines()
    assert header.split() == ["VERSION", "LABEL", "SIZE", "COMMITTED", "STATE", "MANIFEST"]
    assert row.split()[:3] == ["7", "step", "700"]
    assert row.split()[-4:] == ["2023-11-14", "22:13:20", "verified", "ababababab"]
    assert json.loads(run("versions", "--stream", "qwen", "--json").stdout)["versions"][0]["version"] == 7


def test_versions_are_found_by_their_label(run, fake):
    found = json.loads(run("versions", "--stream", "qwen", "--label", "step 700", "--json").stdout)["versions"]
    assert [version["version"] for version in found] == [7]
    missing = run("versions", "--stream", "qwen", "--label", "step 7", code=Exit.NOT_FOUND)
    assert "labelled 'step 7'" in missing.stderr


def test_a_watch_remembers_in_a_home_or_where_it_is_told_and_makes_neither(run, tmp_path):
    nowhere = Home.at(tmp_path / "nowhere")
    command = ("watch", tmp_path, "--stream", "qwen", "--socket", tmp_path / "s")
    assert "no such home" in run(*command, home=nowhere.root, code=Exit.HOME).stderr
    assert not nowhere.root.exists()


def test_commands_find_the_socket_of_the_home_or_the_one_they_are_given(run, fake, head, tmp_path):
    run("peers")
    assert fake.socket == head.home.root / "patchswarm.sock"
    run("peers", "--socket", tmp_path / "other.sock", home=None)
    assert fake.socket == tmp_path / "other.sock"
    run("peers", home=None, env={"PATCHSWARM_SOCKET": "/run/x.sock"})
    assert fake.socket == Path("/run/x.sock")
    run("peers", home=None, env={"PATCHSWARM_HOME": str(head.home.root)})
    assert fake.socket == head.home.root / "patchswarm.sock"


def test_every_option_reads_the_environment(run, fake, tmp_path):
    run(
        "publish", tmp_path, "-q", env={"PATCHSWARM_PUBLISH_STREAM": "qwen", "PATCHSWARM_PUBLISH_LABEL": "from outside"}
    )
    assert fake.asked["stream"] == "qwen"
    assert fake.asked["label"] == "from outside"


# -- errors and exit codes -------------------------------------------------------------------------------------------


def test_an_error_is_one_line_with_its_exit_code(run, fake):
    fake.failure = UnknownStreamError("stream 'x' is not followed\n here", remedy="see streams.follow")
    result = run("versions", "--stream", "x", code=Exit.NOT_FOUND)
    assert (result.stdout, result.stderr) == ("", "error: stream 'x' is not followed here; see streams.follow\n")


def test_a_bug_is_one_line_too_and_says_how_to_see_more(run, fake):
    fake.failure = RuntimeError("the impossible")
    result = run("peers", code=Exit.UNEXPECTED)
    assert re.search(r"^error: .*RuntimeError: the impossible.*PATCHSWARM_DEBUG=1.*\n$", result.stderr)


def test_a_bug_shows_its_traceback_on_request(head, fake):
    fake.failure = RuntimeError("the impossible")
    arguments = ["peers", "--home", str(head.home.root)]
    result = CliRunner().invoke(app.main, arguments, env={"PATCHSWARM_DEBUG": "1"})
    assert result.exception is fake.failure


@pytest.mark.parametrize(
    ("error", "message", "code"),
    [
        (InUseError("port 1 is taken"), "port 1 is taken", Exit.IN_USE),
        (ExceptionGroup("tasks", [ValueError("x"), InUseError("port 1 is taken")]), "port 1 is taken", Exit.IN_USE),
        (ExceptionGroup("a", [ExceptionGroup("b", [BadInputError("no")])]), "no", Exit.BAD_INPUT),
        (
            OSError(28, "No space left on device", "/x"),
            f"/x: {reason(OSError(28, 'No space left on device'))}",
            Exit.UNEXPECTED,
        ),
    ],
)
def test_errors_from_tasks_and_the_system_are_explained(run, fake, error, message, code):
    fake.failure = error
    assert run("peers", code=code).stderr == f"error: {message}\n"


def test_an_interrupted_command_says_so_by_its_code(run, fake):
    fake.failure = KeyboardInterrupt()
    run("peers", code=Exit.INTERRUPTED)


def test_a_home_that_is_none_is_named(run, tmp_path):
    for command in (["daemon"], ["invite"], ["status"]):
        result = run(*command, home=tmp_path / "nowhere", code=Exit.HOME)
        assert result.stderr.startswith(f"error: {tmp_path / 'nowhere'}: no such home")


def test_help_shows_every_exit_code(run):
    text = run("--help", home=None).stdout
    for code in Exit:
        assert f"{code.value:>5}  {errors.MEANINGS[code]}" in text
    assert set(errors.MEANINGS) == set(Exit)


def test_every_command_and_option_is_explained():
    for name, command in app.main.commands.items():
        assert command.help, name
        for parameter in command.params:
            assert isinstance(parameter, click.Argument) or parameter.help, (name, parameter.name)


def test_every_error_of_this_floor_has_a_code_of_its_own_meaning():
    def kinds(kind):
        return {kind}.union(*(kinds(child) for child in kind.__subclasses__()))

    assert {error.exit for error in kinds(DaemonError)} <= set(Exit)
    without = {kind for kind in kinds(DaemonError) if kind.exit is Exit.UNEXPECTED and kind.__subclasses__() == []}
    assert {kind.__name__ for kind in without} <= {"StorageFailedError"}


# -- a real process --------------------------------------------------------------------------------------------------


def process(*arguments, **environment):
    return subprocess.run(
        [sys.executable, "-m", "patchswarm.daemon", *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, **environment},
    )


@pytest.mark.extended
def test_help_does_not_import_what_only_commands_need():
    code = (
        "import sys; from patchswarm.daemon import cli\n"
        "heavy = {'numpy', 'numba', 'aiohttp', 'cryptography', 'asyncio', 'rich', 'msgspec', 'structlog', 'blake3'}\n"
        "print(sorted(heavy & set(sys.modules)))\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == "[]\n"


def test_the_module_runs_as_a_program():
    done = process("--version")
    assert done.returncode == 0
    assert done.stdout.startswith("patchswarm, version ")


@pytest.mark.extended
def test_a_reader_that_leaves_early_does_no_harm(head):
    done = subprocess.run(
        f"{sys.executable} -m patchswarm.daemon invite --home {head.home.root} --list | true",
        shell=True,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stderr == ""


@pytest.mark.parametrize(("wrapper", "output"), [("with_deferred_signals", "finished\n"), ("", "")])
def test_a_deferred_ctrl_c_lets_a_callback_of_the_event_loop_finish(wrapper, output):
    program = (
        "import asyncio, signal, uvloop\n"
        "from patchswarm.daemon.runtime.signals import unwinding, with_deferred_signals\n"
        "async def work():\n"
        "    asyncio.get_running_loop().call_soon(lambda: signal.raise_signal(signal.SIGINT) or print('finished'))\n"
        "    await asyncio.Event().wait()\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
        f"with unwinding(): uvloop.run({wrapper}(work()))"
    )
    done = subprocess.run([sys.executable, "-Pc", program], capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout, done.stderr.split()[-1]) == (output, "KeyboardInterrupt")


@pytest.mark.extended
def test_ctrl_c_ends_a_waiting_command_quietly(head):
    """A join whose head accepts the connection and says nothing is interrupted, as a person would."""
    token = head.invite(ttl_s=60)
    home = head.home.root.parent / "joiner"
    with (
        socket.create_server(("127.0.0.1", head.port)) as silent,
        subprocess.Popen(
            [sys.executable, "-m", "patchswarm.daemon", "join", "-", "--site", "b", "--home", home],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as joining,
    ):
        joining.stdin.write(token)
        joining.stdin.close()
        silent.settimeout(30)
        connection, _ = silent.accept()
        with connection:
            joining.send_signal(signal.SIGINT)
            assert joining.wait(timeout=30) == Exit.INTERRUPTED
        assert joining.stderr.read() == ""
    assert not home.exists()
