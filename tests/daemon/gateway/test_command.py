"""The `patchswarm gateway` command and the [gateway] section, beside a real daemon."""

import asyncio
import contextlib
import http.client
import json
import subprocess
import threading

import pytest
from click.testing import CliRunner
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.gateway.host import STREAM, checkpoint
from local_fleet import COMMAND, clean_environment, free_port
from support.timing import PATIENCE_S, wait_until

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.errors import ConfigError, Exit
from patchswarm.daemon.gateway.main import configured


@pytest.fixture
def node(own_fleet):
    return own_fleet.head


@pytest.fixture
def engine():
    """A contract engine on a loop of its own, for tests that block."""
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete((engine := ContractSglang()).start())
        (thread := threading.Thread(target=loop.run_forever)).start()
        yield engine
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(engine.stop())


def ask(port, path, body=None):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        data = None if body is None else json.dumps(body)
        connection.request("GET" if body is None else "POST", path, data, {"Content-Type": "application/json"})
        answer = connection.getresponse()
        return answer.status, json.loads(answer.read())
    finally:
        connection.close()


def generate(port, **constraint):
    return ask(port, "/generate", {"text": "hi", "weight_version": {"wait_s": 60, **constraint}})


def test_the_command_brings_the_engine_to_what_is_published(node, engine, tmp_path):
    port = free_port()
    line = [COMMAND, "gateway", "--engine", "sglang", "--engine-url", engine.url, "--stream", STREAM]
    line += ["--listen", f"127.0.0.1:{port}", "--home", node.home]
    process = subprocess.Popen(
        line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=clean_environment()
    )
    try:
        assert any('"gateway ready"' in line for line in process.stdout)
        for number in (1, 2):
            node.publish(checkpoint(tmp_path / str(number), number), STREAM)
            if number == 1:
                wait_until(lambda: ask(port, "/health")[0] == 200)
            status, answer = generate(port, min_version=number)
            assert status == 200
            assert set(answer["output_ids"]) == {number}
            assert answer["meta_info"]["weight_version_start"] == number
        status, info = ask(port, "/server_info")
        assert info["applied"]["version"] == 2
        process.terminate()
        assert process.wait(PATIENCE_S) == 0
    finally:
        process.kill()
        process.wait()
        process.stdout.close()


@pytest.mark.extended
def test_the_daemon_serves_the_gateway_that_its_configuration_names(node, engine, tmp_path):
    port = free_port()
    node.stop()
    node.configure(
        {"gateway": {"listen": f"127.0.0.1:{port}", "engine_url": engine.url, "stream": STREAM, "grace_s": 0.1}}
    )
    node.start()
    node.publish(checkpoint(tmp_path / "1", 1), STREAM)
    wait_until(lambda: ask(port, "/health")[0] == 200)
    status, answer = generate(port, exact_version=1)
    assert (status, set(answer["output_ids"])) == (200, {1})
    engine.allowed = 0
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST", "/generate", json.dumps({"text": "hi", "rid": "long", "stream": True}))
        stream = connection.getresponse()
        node.stop()
        assert (b'"GatewayStopping"' in stream.read(), engine.aborted) == (True, ["long"])


def run(*arguments):
    return CliRunner().invoke(main, ["gateway", *arguments])


@pytest.mark.parametrize(
    ("arguments", "said", "code"),
    [
        (["--engine-url", "http://a:1", "--engine-url", "http://a:2"], "drives one engine", Exit.BAD_INPUT),
        ([], "needs an address", Exit.HOME),
        (["--listen", "127.0.0.1:0"], "engine_url ''", Exit.HOME),
        (["--listen", "127.0.0.1:0", "--engine-url", "http://a:1"], "needs a stream", Exit.HOME),
        (["--listen", "no where"], "not an address", Exit.BAD_INPUT),
        (["--stream", "no/such name"], "stream", Exit.BAD_INPUT),
        (["--lora", "poet=sweep-*"], "give a glob without a name", Exit.BAD_INPUT),
        (["--lora", "=poet"], "not NAME=STREAM", Exit.BAD_INPUT),
        (["--lora", "poet=a", "--lora", "poet=b"], "twice", Exit.BAD_INPUT),
        (["--listen", "127.0.0.1:0", "--engine", "none"], "token", Exit.HOME),
        (
            ["--listen", "127.0.0.1:0", "--engine-url", "http://a:1", "--stream", "a", "--lora", "poet=a"],
            "one adapter",
            Exit.HOME,
        ),
        (
            ["--listen", "127.0.0.1:0", "--engine-url", "http://a:1", "--engine", "openai", "--lora", "poet=a"],
            "does not support adapters",
            Exit.HOME,
        ),
    ],
)
def test_what_cannot_be_is_one_clear_line(arguments, said, code, tmp_path):
    result = run("--socket", str(tmp_path / "api.sock"), "--home", str(tmp_path / "none"), *arguments)
    assert said in result.output
    assert result.output.count("\n") == 1
    assert result.exit_code == code


def test_without_a_home_it_says_how_to_get_one(tmp_path):
    result = run("--home", str(tmp_path / "none"))
    assert result.exit_code == Exit.HOME
    assert "patchswarm init" in result.output


def test_a_port_that_is_taken_is_named(node, engine):
    taken = node.address
    result = node.command(
        "gateway", "--engine-url", engine.url, "--stream", STREAM, "--listen", taken, expect=Exit.IN_USE
    )
    assert taken in result.stderr


def test_the_section_says_what_the_command_line_does(tmp_path):
    (tmp_path / "secret").write_text("s" * 32 + "\n")
    text = """
        [gateway]
        listen = "127.0.0.1:9000"
        engine = "vllm"
        engine_url = "http://127.0.0.1:8000"
        stream = "qwen"
        loras = ["poet=qwen-poet", "critic", "sweep-[0-9]*"]
        commit_mode = "quiesce"
        max_lag_versions = 3
        group = ["10.0.0.2:9000"]
        group_token_file = "secret"
        body_limit = "1MiB"
    """
    config = configured(Config.parse(text, Home.at(tmp_path)).gateway, "/socket")
    assert (config.adapters, config.adapter_patterns) == ({"poet": "qwen-poet", "critic": "critic"}, ("sweep-[0-9]*",))
    assert (config.quiesce, config.staleness.versions, config.token) == (True, 3, "s" * 32)
    assert (config.listen, config.group, config.body_limit_bytes) == (("127.0.0.1", 9000), ("10.0.0.2:9000",), 2**20)
    config.check()


@pytest.mark.parametrize("line", ['group = ["nowhere"]', 'loras = ["x/*"]', 'engine = "tgi"', "patience_s = -1"])
def test_a_section_that_cannot_be_is_refused_by_key(line, tmp_path):
    with pytest.raises(ConfigError, match="gateway"):
        Config.parse(f"[gateway]\n{line}", Home.at(tmp_path))


def test_a_group_without_its_secret_is_refused(tmp_path):
    text = '[gateway]\nlisten = "127.0.0.1:9000"\nengine = "none"'
    with pytest.raises(ConfigError, match="group-token"):
        configured(Config.parse(text, Home.at(tmp_path)).gateway, "/socket")


@pytest.mark.parametrize(("given", "period_s"), [(None, 3600), ("0", 0), ("2.5", 2.5), ("-1", None), ("nan", None)])
def test_the_verify_period_reaches_the_gateway_or_is_refused(tmp_path, monkeypatch, given, period_s):
    started = []
    monkeypatch.setattr("patchswarm.daemon.gateway.main.run", lambda section, *_: started.append(section))
    arguments = ["gateway", "--listen", "127.0.0.1:0", "--home", str(tmp_path), "--socket", str(tmp_path / "s")]
    result = CliRunner().invoke(main, [*arguments, *(["--verify-period", given] if given else [])])
    if period_s is None:
        assert (result.exit_code, "--verify-period: " in result.output) == (Exit.BAD_INPUT, True)
    else:
        assert configured(started[0], "s").verify_period_s == period_s
