"""The tutorial as it is pasted, with real TRL and vLLM. A tiny model replaces the download."""

import re
import shutil

import pytest
from docs.walks import paste, script_of
from real_engines import models
from real_engines.install import install
from real_engines.launch import serve_with

SETUPS = ("dense-tutorial",)
pytestmark = [pytest.mark.real_start, pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy")]


async def test_the_tutorial_trains_on_each_version_and_ends_with_the_trainers_weights(setup, root):
    models.write_model(root / "model")
    (root / "vllm-env").symlink_to(install(setup.split("-")[0]))
    environment = serve_with("vllm", root)[1] | {"XDG_CACHE_HOME": str(root / "cache")}
    printed = await paste(script_of("docs/tutorial.md"), root, environment=environment, timeout_s=1100)

    assert "PASSED" in printed
    steps = re.findall(r"rollouts from version (\d), which took ([\d,]+) bytes", printed)
    assert [version for version, _ in steps] == ["1", "2", "3", "4"]
    whole, *patches = (int(size.replace(",", "")) for _, size in steps)
    assert max(patches) < whole / 10
    assert '"weight_version":"5"' in printed
    assert re.search(r'"match": ?true', printed)
    start, is_added, _ = (root / "route.log").read_text().partition("gateway added")
    assert (is_added, re.findall(r"(?i).*warning.*", start)) == ("gateway added", [])
