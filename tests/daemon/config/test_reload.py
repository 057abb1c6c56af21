"""Which changes of config.toml take effect while the daemon runs."""

import msgspec
import pytest

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.reload import RELOADABLE, reload
from patchswarm.daemon.config.schema import Config, Limits, Log, Storage, Stream, Streams, render

replace = msgspec.structs.replace


def test_an_unchanged_file_changes_nothing():
    assert reload(Config(), Config()) == (Config(), [], [])


def test_reloadable_keys_are_applied_and_others_wait():
    file = Config(limits=Limits(lanes=3), log=Log(level="debug"), storage=Storage(retain_versions=4, slots=3))
    found = reload(Config(), file)
    assert found.applied == ["log.level", "storage.retain_versions"]
    assert found.waiting == ["limits.lanes", "storage.slots"]
    assert found.config == Config(log=Log(level="debug"), storage=Storage(retain_versions=4))


def test_a_table_of_a_stream_waits_key_by_key():
    file = Config(stream={"qwen": Stream(anchor_every=4)}, streams=Streams(follow=("qwen",)))
    found = reload(Config(stream={"qwen": Stream()}), file)
    assert found.waiting == ["stream.qwen.anchor_every", "streams.follow"]
    assert reload(Config(), file).waiting[0].startswith("stream.qwen.")


@pytest.mark.parametrize("key", sorted(RELOADABLE))
def test_every_reloadable_key_exists(key):
    section, name = key.split(".")
    assert hasattr(getattr(Config(), section), name)


def test_unset_retention_reads_as_16_but_differs_from_an_explicit_16(tmp_path):
    unset, explicit = (
        Config.parse(render({"storage": keys}), Home(tmp_path)) for keys in ({}, {"retain_versions": 16})
    )
    assert "# retain_versions = 16\n" in render({})
    assert (unset.storage.retain_versions + 1, str(unset.storage.retain_versions)) == (17, "16")
    for running, file in ((unset, explicit), (explicit, unset)):
        found = reload(running, file)
        assert found.applied == ["storage.retain_versions"]
        assert found.config.storage.retains_by_bytes == (file is unset)


def test_an_unset_pending_share_reads_as_before_but_differs_from_an_explicit_one(tmp_path):
    unset, explicit = (
        Config.parse(render({"storage": keys}), Home(tmp_path)) for keys in ({}, {"pending_share": 0.05})
    )
    assert "# pending_share = 0.05\n" in render({})
    assert unset.storage.pending_share == explicit.storage.explicit_pending_share == 0.05
    assert unset.storage.explicit_pending_share is None
    assert reload(unset, explicit).waiting == ["storage.pending_share"]
