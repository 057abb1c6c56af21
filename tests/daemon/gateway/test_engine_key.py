"""The gateway reads the engine's keys from a file or the environment, and never shows them."""

import pytest
from daemon.gateway.simulated import simulated

from patchswarm.daemon.config.schema import Gateway
from patchswarm.daemon.errors import ConfigError
from patchswarm.daemon.gateway.main import configured


def test_keys_come_from_the_file_or_else_the_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_ENGINE_KEY", "secret-0")
    assert configured(Gateway(listen="127.0.0.1:0"), "s").engine_keys == ("secret-0",)
    section = Gateway(listen="127.0.0.1:0", engine_key_file=str(tmp_path / "key"))
    with pytest.raises(ConfigError, match=r"read.*engine key"):
        configured(section, "s")
    (tmp_path / "key").write_text("\n")
    with pytest.raises(ConfigError, match="empty"):
        configured(section, "s")
    (tmp_path / "key").write_text("secret-1\r\nsecret-2\n")
    assert configured(section, "s").engine_keys == ("secret-1", "secret-2")
    assert "secret-" not in repr(configured(section, "s"))


@simulated
async def test_a_wrong_key_names_the_option_and_a_second_key_is_tried(open_gateway, node, sglang):
    sglang.key = "another"
    await node.commit(1)
    gateway = await open_gateway(sglang, engine_keys=("secret-1", "secret-2"))
    error = (await gateway.until(lambda status: status.last_error)).last_error
    assert "--engine-key-file" in error
    assert "secret-" not in error
    sglang.key = "secret-2"
    await gateway.at(1)
