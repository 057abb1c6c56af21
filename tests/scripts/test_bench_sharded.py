"""The sharded benchmark runs at a tiny size. It shares the fork servers of scripts/suites/megatron."""

import os

import pytest
from support.running import tiny_runs


@pytest.mark.skipif(not os.environ.get("PATCHSWARM_TEST_MEGATRON"), reason="run by scripts/suites/megatron")
@pytest.mark.timeout(1200)
def test_publishing_from_every_trainer_node(tmp_path, monkeypatch):
    monkeypatch.setattr("benchmarks.sharded.WARM_UP_STEPS", 1)
    found = tiny_runs.run("benchmarks.sharded", "--mib 1 --steps 1", tmp_path / "figures.json")
    assert found.keys() > {f"{each} {mode}" for each in ("fsdp2", "megatron") for mode in ("blocking", "async", "fp8")}
