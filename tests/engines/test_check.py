"""`patchswarm check` on a real engine: as it is, and with a fault that no check inside the engine can see."""

import json
import subprocess

import pytest
from local_fleet import COMMAND
from real_engines import models
from real_engines.install import device
from real_engines.launch import serve_with

SETUPS = ("dense-check",)
pytestmark = pytest.mark.real_start


def check(setup, root, *options, **variables):
    arguments, environment = serve_with(setup.split("-")[0], root)
    environment |= {"XDG_CACHE_HOME": str(root / "cache"), **variables}
    model = models.write_model(root / "model")
    line = [COMMAND, "check", model, "--json", "--work-dir", root / "work", *options]
    done = subprocess.run(
        [*line, *arguments, "--api-key", "hunter2"], env=environment, stdout=subprocess.PIPE, text=True, check=False
    )
    print(done.stdout, *(log.read_text()[-8000:] for log in root.glob("work/*.log")))
    assert "hunter2" not in done.stdout
    return done.returncode, json.loads(done.stdout)


def test_the_check_passes_and_leaves_nothing(setup, root):
    code, report = check(
        setup, root, "--engine-settings", "logprobs_mode=processed_logprobs,sampling_defaults=engine,fp32_head=true"
    )
    assert (code, report["verdict"], report["notes"]) == (0, "passed", [])
    assert report["layout"]["patched_bytes"] == report["layout"]["total_bytes"] > 0.99 * report["model_bytes"] - 20_000
    assert [(step["method"], step["checked"]) for step in report["steps"][-3:]] == [("delta", False)] * 3
    assert report["requests"] > 0
    assert report["after_steps"]["tensors"] >= 18
    assert list((root / "work").iterdir()) == []


class TestFault:
    SETUPS = ("faulty-check",)

    def test_a_kernel_that_keeps_reading_old_weights_fails_it(self, setup, root):
        code, report = check(setup, root, STALE_EMBEDDING="1")
        assert (code, report["verdict"], report["after_steps"]["differing"]) == (13, "failed", 0)
        assert report["problem"].startswith("after the steps, logprobs differ from a fresh start's")


@pytest.mark.skipif(device() != "cpu", reason="it imitates a device")
class TestOffloading:
    SETUPS = ("faulty-check",)

    def test_an_offloader_that_fetches_layers_ahead_fails_it(self, setup, root):
        code, report = check(setup, root, OFFLOADER="prefetch")
        assert (code, report["verdict"]) == (13, "failed")
        assert "the first answer after each step" in report["problem"]
