"""`patchswarm check` as a process, with faults in a stand-in engine that has the plugin's real workers."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from local_fleet import COMMAND, clean_environment
from support.daemons.serving import alive, descendants
from support.timing import wait_until

torch = pytest.importorskip("torch")
from daemon.engines.sharded_model import save  # noqa: E402

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.preload("torch._dynamo", "patchswarm.daemon.engines.worker"),
]
KEY = "sk-very-secret"


class Check:
    def __init__(self, folder):
        random = torch.Generator().manual_seed(0)
        names = ("matrix.weight", "other.weight", "mtp.head.weight")
        self.model = save(
            folder / "my model", {name: torch.randn(64, 64, generator=random).bfloat16() for name in names}
        )
        (self.model / "config.json").write_text('{"architectures": ["Toy"]}')
        self.work, self.engines = folder / ("work " + "x" * 120), folder / "env"
        (program := self.engines / "bin/vllm").parent.mkdir(parents=True)
        engine = Path(__file__).with_name("faulty_engine.py")
        program.write_text(f"#!{sys.executable}\nimport runpy\nrunpy.run_path({str(engine)!r})\n")
        program.chmod(0o755)
        (info := folder / "packages/vllm-0.36.0.dist-info").mkdir(parents=True)
        (info / "METADATA").write_text("Metadata-Version: 2.1\nName: vllm\nVersion: 0.36.0\n")
        self.environment = clean_environment() | {"PYTHONPATH": str(info.parent)}

    def start(self, *arguments):
        options = "--engine", "vllm", "--engine-env", self.engines, "--work-dir", self.work
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        return subprocess.Popen([COMMAND, "check", self.model, *options, *arguments], env=self.environment, **pipes)

    def run(self, *arguments):
        before = self.stamps()
        with self.start(*arguments) as process:
            try:
                output, errors = process.communicate(timeout=800)
            finally:
                process.kill()
        print(output, errors, *(log.read_text()[-6000:] for log in self.work.glob("*.log")))
        assert self.stamps() == before
        assert [path for path in self.work.glob("*") if not (process.returncode and path.suffix == ".log")] == []
        return process.returncode, output, errors

    def report(self, fault):
        code, output, _ = self.run("--json", "--", "--api-key", KEY, "--fault", fault)
        assert KEY not in output
        assert str(self.model.parent) not in output
        return code, json.loads(output)

    def stamps(self):
        return {path: path.stat().st_ctime_ns for path in self.model.parent.glob("my model/**/*")}


@pytest.fixture
def check(tmp_path):
    return Check(tmp_path)


def test_a_correct_engine_passes_after_two_starts_on_the_default_path_of_serve(check):
    code, report = check.report("none")
    assert (code, report["verdict"], report["starts"], report["notes"]) == (0, "passed", 2, [])
    assert [(step["method"], step["checked"]) for step in report["steps"]] == [("delta", True)] + [("delta", False)] * 4
    assert (report["reload"]["method"], report["model"]) == ("full", {"architectures": ["Toy"]})
    assert [report["layout"][f"{name}_bytes"] for name in ("patched", "total", "unused")] == [16384, 16384, 8192]
    assert report["requests"] > 0
    for found in (report["after_steps"], report["after_reload"]):
        assert (found["tensors"], found["differing"], found["distance"], found["tolerance"]) == (2, 0, 0, 0)
        assert found["effect"] > 0


@pytest.mark.slow
def test_an_engine_that_repeats_neither_its_logprobs_nor_its_buffers_passes_and_its_reloads_are_named(check):
    code, output, errors = check.run("--", "--fault", "noise")
    assert code == 0
    for text in (
        "PASSED",
        "but some weights are reloaded",
        "50% of 16 KiB",
        "such as other.weight",
        "for a full reload",
    ):
        assert text in output
    assert "to see whether its starts differ" in errors


@pytest.mark.slow
def test_an_engine_without_the_plugin_is_judged_by_its_logprobs_and_said_to_reload(check):
    code, output, _ = check.run("--", "--fault", "no-plugin")
    assert code == 0
    for text in ("but every step reloads the whole model", "Tensors are not compared", "Logprobs are equal"):
        assert text in output


@pytest.mark.extended
@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ("captured", "after the steps, logprobs differ from a fresh start's"),
        ("ahead", "the first answer after each step"),
        ("derived", "in 1 of its tensors, such as matrix.doubled"),
        ("flip", "matrix.weight"),
        ("crash", "engine"),
    ],
)
def test_a_wrong_result_fails(check, fault, problem):
    code, report = check.report(fault)
    assert (code, report["verdict"]) == (13, "failed")
    assert problem in report["problem"]


@pytest.mark.slow
def test_an_engine_that_does_not_start_gives_its_error_and_leaves_the_log(check):
    code, report = check.report("start")
    assert (code, report["verdict"]) == (12, "incomplete")
    assert "ValueError: no kernel for" in report["problem"]
    assert report["notes"] == ["The plugin chose A, because B."]
    (log,) = check.work.iterdir()
    assert (KEY in log.read_text(), log.stat().st_mode & 0o777) == (True, 0o600)


@pytest.mark.slow
@pytest.mark.parametrize("number", [pytest.param(signal.SIGINT, marks=pytest.mark.real_start), signal.SIGKILL])
def test_a_signal_leaves_no_process_and_at_most_a_folder_that_the_next_check_deletes(check, number):
    with check.start() as process:
        assert any("Applying step 2" in line for line in process.stderr)
        started = descendants(process.pid)
        process.send_signal(number)
        assert process.wait() == (130 if number == signal.SIGINT else -number)
    if number == signal.SIGKILL:
        wait_until(lambda: not alive(started))
    assert (alive(started), len(list(check.work.glob("*/head")))) == ([], number == signal.SIGKILL)
    (check.model / "config.json").unlink()
    assert check.run()[0] == 3


@pytest.mark.extended
def test_bad_input_is_named_before_anything_starts(check):
    def error(*arguments):
        code, output, errors = check.run(*arguments)
        assert (code, output, "Publishing" in errors) == (3, "", False)
        return errors

    assert "is in the model's folder" in error("--work-dir", check.model / "tmp")
    assert "--port cannot be used; 'check' itself sets the engine's model" in error("--", "--port", "8000")
    assert "on one node" in error("--", "--nnodes", "2", "--master-addr", "127.0.0.1")
    with (check.model / "large").open("wb") as file:
        file.truncate(8 << 40)
    assert "free, but the check of this model needs" in error()
    (check.model / "large").unlink()
    (weights := check.model / "model.safetensors").write_bytes(weights.read_bytes()[:-1])
    assert str(weights) in error()
    weights.unlink()
    assert "weights" in error()
    check.model = check.model.with_name("absent")
    assert "MODEL: " in error()
