"""What follows a failed start, and which line of the engine's output is named as its cause."""

import json
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.timing import wait_until

from patchswarm.daemon.gateway.version_policy import Applied
from patchswarm.daemon.ipc.schemas import HeadInfo, Progress, StreamState, StreamStatus, VersionInfo
from patchswarm.daemon.serve.engine_output import Tail, find_cause
from patchswarm.daemon.serve.model_folder import survey
from patchswarm.daemon.serve.starts import Elsewhere, Failure, Starts
from patchswarm.daemon.serve.version_choice import VersionChoice
from patchswarm.daemon.serve.weights import describe

V = [Applied(1, number, f"m{number}") for number in range(20)]


def serving(*versions, max_starts=3):
    starts = Starts(max_starts)
    starts.started(V[versions[0]], "good", 0)
    for number in versions:
        starts.served(V[number])
    return starts


def fail(starts, number, fingerprint, why="it exited", elsewhere=None, now_s=0, **more):
    starts.failed(Failure(version=V[number], why=why, fingerprint=fingerprint, **more), elsewhere or Elsewhere(), now_s)


@pytest.mark.parametrize("more", [{}, {"hopeless": True}, {"certain": True}])
@pytest.mark.parametrize("fingerprint", ["good", "new"])
def test_versions_that_never_worked_do_not_use_up_the_hosts_starts(fingerprint, more):
    starts = serving(1, max_starts=1)
    for number in range(2, 20):
        fail(starts, number, fingerprint, **more)
        assert not starts.exhausted
    assert starts.fallbacks() == [V[1]]


def test_a_version_gets_two_tries_and_later_ones_at_growing_intervals():
    starts = serving(1)
    fail(starts, 2, "new")
    assert not starts.avoids(V[2], "new", 0)
    fail(starts, 2, "new")
    assert [starts.avoids(V[2], "new", now_s) for now_s in (14, 15)] == [True, False]
    fail(starts, 2, "new", now_s=15)
    assert [starts.avoids(V[2], "new", now_s) for now_s in (44, 45)] == [True, False]
    assert (starts.avoids(V[3], "new", 20), starts.avoids(V[3], "fixed", 20)) == (True, False)


def test_after_a_fallback_a_newer_version_gets_one_try_and_the_failed_one_gets_one_much_later():
    starts = serving(1)
    fail(starts, 2, "new", certain=True)
    starts.started(V[1], "good", 100)
    starts.served(V[1])
    assert [starts.avoids(V[2], "new", now_s) for now_s in (699, 700)] == [True, False]
    assert not starts.avoids(V[3], "new", 101)
    fail(starts, 3, "new", now_s=101)
    assert starts.avoids(V[4], "new", 102)
    starts.served(V[4])
    assert starts.failure is None


def test_a_failure_on_the_older_version_too_clears_the_newer_one_and_counts_against_the_host():
    starts = serving(1, max_starts=2)
    for is_last in (False, True):
        fail(starts, 2, "new", hopeless=True)
        assert starts.avoids(V[2], "new", 0)
        fail(starts, 1, "good")
        assert (starts.avoids(V[2], "new", 0), starts.gives_up) == (is_last, is_last)


@pytest.mark.parametrize("elsewhere", [Elsewhere(), Elsewhere(served=True)])
def test_that_weights_were_served_does_not_show_that_an_engine_can_start_on_them(elsewhere):
    starts = serving(*range(1, 10), max_starts=1)
    for number, left in (9, [8, 1]), (9, [8, 1]), (8, [1]), *[(9, [1])] * 100:
        fail(starts, number, "good", elsewhere=elsewhere)
        assert (starts.exhausted, [each.version for each in starts.fallbacks()]) == (False, left)


@pytest.mark.parametrize(
    ("number", "why", "more", "blames_host"),
    [
        (1, "AssertionError", {}, True),
        (1, "AssertionError", {"has_nan": True}, False),
        (3, "AssertionError", {"elsewhere": Elsewhere(served=True, started=True)}, True),
        (3, "CUDA error: device-side assert triggered", {"elsewhere": Elsewhere(served=True, started=True)}, False),
        (3, "RuntimeError: No CUDA GPUs are available", {}, True),
    ],
)
def test_a_host_is_broken_if_a_start_on_the_same_version_or_the_error_shows_it(number, why, more, blames_host):
    starts = serving(1, 2, 3, max_starts=1)
    fail(starts, number, "good", why, **more)
    assert starts.exhausted == blames_host


def test_a_new_host_is_not_blamed_for_the_step_before_a_nan_but_for_the_rollback():
    starts = Starts(1)
    fail(starts, 3, "nan", "AssertionError", has_nan=True, elsewhere=Elsewhere(previous=V[2]))
    assert starts.fallbacks() == [V[2]]
    fail(starts, 2, "good", "AssertionError")
    assert (starts.exhausted, starts.fallbacks()) == (False, [])
    fail(starts, 4, "good", "AssertionError")
    assert starts.exhausted


def test_a_version_that_others_serve_gets_all_starts_before_a_fallback():
    starts = serving(1, 2, max_starts=4)
    for is_last in False, False, False, True:
        fail(starts, 2, "good", elsewhere=Elsewhere(served=True))
        assert starts.avoids(V[2], "good", 0) == is_last


@pytest.mark.parametrize(
    ("dtype", "nan", "infinity"), [("BF16", "c0ff", "80ff"), ("F16", "007e", "007c"), ("F32", "0100807f", "000080ff")]
)
def test_a_nan_sets_a_version_apart_from_its_rollback(tmp_path, dtype, nan, infinity):
    def of(value):
        tensors = {
            "packed": {"dtype": "I32", "shape": [1], "data_offsets": [0, 4]},
            "scale": {"dtype": dtype, "shape": [1], "data_offsets": [4, 4 + len(value) // 2]},
        }
        header = json.dumps(tensors).encode()
        data = len(header).to_bytes(8, "little") + header + bytes.fromhex(f"ffffffff{value}")
        (tmp_path / "model.safetensors").write_bytes(data)
        return survey(tmp_path)

    good, masked, diverged = of("0" * len(nan)), of(infinity), of(nan)
    assert (good.has_nan, masked, diverged.has_nan) == (False, good, True)
    assert diverged.fingerprint != good.fingerprint
    for name, matters in ("metrics.json", False), ("tokenizer.json", True):
        (tmp_path / name).write_text("{}")
        assert (survey(tmp_path) != diverged) == matters


@pytest.mark.parametrize(
    ("why", "more", "blames_host"),
    [
        ("RuntimeError: No CUDA GPUs are available", {}, True),
        ("AssertionError", {"elsewhere": Elsewhere(refused=True)}, False),
        ("on node 1 (gpu-inf-3), it exited with code 1: OSError: /opt/inf/lib on inf-3", {}, True),
        ("ValueError: the logits contain -inf.", {}, False),
        ("AssertionError", {"has_nan": True, "elsewhere": Elsewhere(served=True)}, False),
        ("RuntimeError: probability tensor contains either `inf`, `nan` or element < 0", {}, False),
        ("The checkpoint you are trying to load has model type `qwen9`", {}, False),
        ("in the tokenizer: KeyError: 'added_tokens'", {}, False),
        ("error: unrecognized arguments: --model_type x", {"hopeless": True}, True),
    ],
)
def test_a_new_host_is_blamed_unless_something_points_at_the_version(why, more, blames_host):
    starts = Starts(1)
    fail(starts, 1, "any", why, **more)
    assert starts.exhausted == blames_host
    assert starts.avoids(V[2], "other", 1e9) == blames_host, "or a busy trainer would keep a broken host alive"


@pytest.mark.parametrize(
    ("problem", "serving", "refused"),
    [
        ("version 7 cannot be loaded: AssertionError", 2, True),
        ("version 3 cannot be loaded: AssertionError", 2, True),
        ("version 3 cannot be loaded: AssertionError", 4, False),
        ("version 8 cannot be loaded: AssertionError", 2, False),
        ("version 7 needs a restart", 2, False),
    ],
)
async def test_a_refusal_elsewhere_covers_later_versions_until_one_of_them_is_served(problem, serving, refused):
    """The trainer goes on, and the other hosts do not try each of its versions."""
    gateways = [SimpleNamespace(ready=True, serving=serving, method="delta")]
    host = SimpleNamespace(node="other", online=True, epoch=1, problem=problem, gateways=gateways, format="")
    client = AsyncMock()
    client.fleet.return_value.hosts, client.versions.return_value = [host], []
    choice = VersionChoice(Starts(1), client, "qwen", *[None] * 5)
    assert (await choice._ask_fleet(V[7])).refused == refused


def test_a_new_host_restores_only_one_version_on_a_guess():
    starts = Starts(5)
    fail(starts, 5, "bad", certain=True, elsewhere=Elsewhere(previous=V[4]))
    assert starts.fallbacks() == [V[4]]
    fail(starts, 4, "bad", certain=True)
    fail(starts, 6, "bad", certain=True, elsewhere=Elsewhere(previous=V[5]))
    assert starts.fallbacks() == []
    fail(starts, 7, "bad", certain=True, elsewhere=Elsewhere(older=V[2], previous=V[6]))
    assert starts.fallbacks() == [V[2]]


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        (
            "pydantic_core.ValidationError: 1 validation error for ModelConfig\n  Value error, No type `qwen9`.\n",
            "No type `qwen9`.",
        ),
        (
            (
                "\x1b[0;36m(EngineCore pid=7)\x1b[0m ERROR 12-27 20:05 [core.py:9] torch.OutOfMemoryError: CUDA is full"
                "\n(APIServer pid=5) RuntimeError: Engine core initialization failed. See root cause above.\n"
            ),
            "OutOfMemoryError: CUDA is full",
        ),
        (
            'Traceback:\n  File "/x/tokenization_auto.py", line 1\n    load()\njson.JSONDecodeError: Expecting value\n',
            "in the tokenizer: JSONDecodeError: Expecting value",
        ),
        ("usage: vllm\nvllm serve: error: unrecognized arguments: --x\n", "error: unrecognized arguments: --x"),
        ("ModuleNotFoundError: No module named 'torchcodec'\n(APIServer pid=5) INFO 12-27 loading\n", ""),
        ("ValueError: the key s3cret \u202e\x00 is wrong", "ValueError: the key (hidden) ?? is wrong"),
    ],
)
def test_the_cause_is_the_error_that_the_others_follow_from(output, cause):
    assert find_cause(output, ["s3cret"]) == cause


@pytest.mark.extended
def test_half_a_line_on_one_stream_does_not_hide_the_error_on_the_other():
    (output, to_output), (errors, to_errors) = os.pipe(), os.pipe()
    tail = Tail(os.fdopen(output, "rb"), os.fdopen(errors, "rb"))
    for target, text in (to_output, "loading"), (to_errors, "ValueError: no"), (to_output, " 50%"), (to_errors, " GPU"):
        os.write(target, text.encode())
        wait_until(lambda text=text: text in tail.text())
    os.close(to_output)
    os.close(to_errors)
    tail.drain()
    assert find_cause(tail.text()) == "ValueError: no GPU"


@pytest.mark.extended
@given(st.text(), st.integers(1, 1000))
def test_a_cause_is_one_short_printable_line(text, times):
    cause = find_cause(f"ValueError: {text * times}")
    assert (cause.isprintable(), len(cause) <= 400) == (True, True)


def test_a_host_that_has_the_latest_version_does_not_claim_to_wait_for_it():
    held = VersionInfo(stream="q", epoch=1, version=1, label="", manifest="m", size_bytes=1, proven=True)
    head = HeadInfo(epoch=1, version=1, manifest="m")
    status = StreamStatus(stream="q", state=StreamState.CURRENT, current=held, head=head)
    assert describe(status) == "checking whether version 1 is still the latest"


@pytest.mark.parametrize(
    ("state", "version", "said"),
    [
        (StreamState.FETCHING, 5, "fetching version 5: "),
        (StreamState.FETCHING, 3, "fetching version 3 on the way to version 5: "),
        (StreamState.VERIFYING, None, "verifying the local files before updating to version 5"),
        (StreamState.REBUILDING, None, "rebuilding the files on the way to version 5"),
    ],
)
def test_work_on_an_older_version_is_told_apart_from_the_latest(state, version, said):
    progress = version and Progress(version=version, stage="fetch", done_bytes=1, total_bytes=2)
    head = HeadInfo(epoch=1, version=5, manifest="m")
    assert describe(StreamStatus(stream="q", state=state, head=head, progress=progress)).startswith(said)
