"""Configuration files as people write them."""

from operator import attrgetter

import pytest
from local_fleet import Node

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.config.toml import suspicious_values
from patchswarm.daemon.errors import ConfigError


def load(directory, text, encoding="utf-8"):
    (directory / "config.toml").write_text(text, encoding=encoding)
    return Config.load(Home.at(directory))


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("limits.upload", "2Gb/s", 250_000_000),
        ("limits.threads", "Auto", "auto"),
        ("storage.memory_limit", "16Gi", 16 * 2**30),
        ("storage.verify_every_s", "30min", 1800),
        ("storage.min_interval_s", "500ms", 0.5),
        ("storage.min_interval_s", "auto", "auto"),
        ("node.listen", ":7340", "0.0.0.0:7340"),
        ("node.site", "WARN", "WARN"),
        ("local.tcp", ":7341", "127.0.0.1:7341"),
        ("local.socket_rights", "READ", ("read",)),
        ("log.level", "INFO", "info"),
        ("log.level", "WARN", "warning"),
        ("gateway.engine", "vLLM", "vllm"),
        ("gateway.commit_mode", "in-place", "in_place"),
        ("streams.follow", "Qwen", ("Qwen",)),
    ],
)
def test_ordinary_forms_have_the_right_value(tmp_path, key, text, value):
    assert attrgetter(key)(load(tmp_path, f"{key} = '{text}'\r\n", "utf-8-sig")) == value


def test_stream_names_with_dots_need_no_quotes(tmp_path):
    config = load(tmp_path, "[stream.qwen2]\nfull_every = 1\n[stream.qwen2.5-7b]\nfull_every = 2\n[stream.a.b.c]")
    assert {name: each.full_every for name, each in config.stream.items()} == {"qwen2": 1, "qwen2.5-7b": 2, "a.b.c": 0}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "the file is empty"),
        ("\n# a comment\n", "the file is empty"),
        ("storage.memory_limit = 512", "only 512 bytes"),
        ("storage.memory_limit = 16G", "straight quotes"),
        ("storage.verify_every_s = 'often'", "verify_every_s: 'often'.*duration"),
        ("local.socket_rights = ['write']", "choose 'read' or 'publish'"),
        ("limits.threads = 'many'", "choose 'auto'"),
        ("[stream.Qwen/Qwen3-8B]\n", "use '-' instead"),
        ("[stream.'Qwen/Qwen3-8B']", "try 'Qwen-Qwen3-8B'"),
        ("[stream.a.b]\n[stream.'a.b']", "quoted and an unquoted"),
        ("log.level =\u00a0'info'", "non-breaking space"),
        ("stream.a.keep_replica = True", "lower case"),
        ("[node]\nsite: a", "key = value"),
        ("[log]\n[log]\n", "table.* once"),
    ],
)
def test_mistakes_get_the_form_to_use(tmp_path, text, message):
    with pytest.raises(ConfigError, match=message):
        load(tmp_path, text)


def test_ambiguous_values_get_a_warning(tmp_path):
    load(tmp_path, "limits.upload = '2gb/s'\nlimits.download = '2GB/s'\nstorage.retain_bytes = 100")
    assert [each.split()[0] for each in suspicious_values(tmp_path / "config.toml")] == [
        "limits.upload",
        "storage.retain_bytes",
    ]


@pytest.mark.parametrize(
    ("key", "value", "warning"),
    [
        ("storage.slot_dir", "'$SCRATCH/slots'", "not expanded"),
        ("stream.qwen.base", "'/models/${NAME}'", "not expanded"),
        ("storage.slot_dir", "' /dev/shm/slots'", "with a space"),
        ("node.site", "'us-east/a '", "with a space"),
        ("node.advertise", "['a,b']", "one address"),
        ("storage.verify_every_s", "0", "pause"),
        ("local.socket_mode", "'0060'", "own user"),
    ],
)
def test_text_that_is_taken_literally_gets_a_warning(tmp_path, key, value, warning):
    load(tmp_path, f"{key} = {value}")
    (found,) = suspicious_values(tmp_path / "config.toml")
    assert found.startswith(f"{key} = ")
    assert warning in found


@pytest.mark.extended
def test_a_daemon_reads_utf8_under_an_ascii_locale(root):
    enter = "env", "LC_ALL=C", "PYTHONCOERCECLOCALE=0", "PYTHONUTF8=0"
    head = Node(root, "head", "Zürich", enter=enter)
    head.init()
    head.start()
    try:
        assert head.client.node().site == "Zürich"
    finally:
        head.stop()
