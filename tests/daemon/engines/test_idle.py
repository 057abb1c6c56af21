"""The gateway's probes neither fill an engine's log nor keep its workers spinning."""

import json
import logging
import os
import sys
from types import SimpleNamespace

import pytest

from patchswarm.daemon.engines import vllm_plugin
from patchswarm.daemon.engines.probe_log import hide_probes, marked, without_probes
from patchswarm.daemon.engines.vllm import spinning
from patchswarm.daemon.serve import engine_output

ACCESS = '%s - "%s %s HTTP/%s" %d'


@pytest.mark.parametrize(
    ("method", "path", "status", "is_shown"),
    [
        ("GET", marked("GET", "/health"), 200, False),
        ("GET", marked("GET", "/v1/loads?include=core"), 200, False),
        ("POST", marked("POST", "/collective_rpc"), 200, False),
        ("GET", marked("GET", "/health"), 503, True),
        ("GET", "/health", 200, True),
        ("POST", marked("POST", "/pause?mode=keep"), 200, True),
        ("POST", "/v1/completions?patchswarm=probe", 200, True),
    ],
)
def test_only_successful_probes_leave_the_log(caplog, monkeypatch, method, path, status, is_shown):
    fields, logger = ("127.0.0.1:5", method, path, "1.1", status), logging.getLogger("uvicorn.access")
    monkeypatch.setattr(logger, "filters", [])
    hide_probes()
    logger.warning(ACCESS, *fields)
    assert len(caplog.records) == is_shown
    for line in f"(APIServer pid=5) INFO:     {ACCESS % fields} OK\n", json.dumps({"message": ACCESS % fields}) + "\n":
        assert without_probes(f"50%\r{line}next".encode()).decode() == f"50%\r{line * is_shown}next"


def test_serve_drops_a_probe_whose_line_arrives_in_pieces(capfd, monkeypatch):
    read = os.read
    monkeypatch.setattr(engine_output, "os", SimpleNamespace(read=lambda source, _: read(source, 1), write=os.write))
    monkeypatch.setattr(engine_output, "_LINE_S", 60)
    (output, to_output), (errors, to_errors) = os.pipe(), os.pipe()
    probe = ACCESS % ("127.0.0.1:5", "GET", marked("GET", "/health"), "1.1", 200)
    os.write(to_output, f"first\n(APIServer pid=5) {probe} OK\nlast".encode())
    os.close(to_output)
    os.close(to_errors)
    monkeypatch.setattr(engine_output, "_DRAIN_S", 60)
    engine_output.Tail(os.fdopen(output, "rb"), os.fdopen(errors, "rb")).drain()
    assert capfd.readouterr().out == "first\nlast"


def test_after_a_command_a_worker_spins_only_for_its_last_step_and_sleeps_ever_longer(monkeypatch):
    class SpinCondition:
        last_read = 0

        def record_read(self):
            self.last_read = now_s

        def wait(self, timeout_ms):
            return timeout_ms

    module = SimpleNamespace(SpinCondition=SpinCondition)
    monkeypatch.setitem(sys.modules, "vllm.distributed.device_communicators.shm_broadcast", module)
    monkeypatch.setattr(spinning, "time", SimpleNamespace(monotonic=lambda: now_s))
    spinning.extend_queues()
    condition, now_s = SpinCondition(), 10
    condition.record_read()
    assert condition.wait(timeout_ms=5000) == 5000
    now_s = 20
    condition.record_read()
    vllm_plugin._handle(None, '{"type": "Describe"}')
    assert condition.last_read == 10
    for since_s, timeout_ms in (0, 1), (0.25, 251), (60, 5000):
        now_s = 20 + since_s
        assert condition.wait(timeout_ms=5000) == timeout_ms


@pytest.mark.parametrize(
    ("slots", "args", "kwargs"),
    [("__dict__", (5000,), {}), ("__dict__", (), {"timeout_ms": None}), ("last_read", (), {"timeout_ms": 5000})],
)
def test_a_release_whose_sleeps_cannot_be_shortened_keeps_spinning(monkeypatch, slots, args, kwargs):
    class SpinCondition:
        __slots__ = (slots,)

        def record_read(self):
            self.last_read = 20

        def wait(self, *args, **kwargs):
            return args, kwargs

    module = SimpleNamespace(SpinCondition=SpinCondition)
    monkeypatch.setitem(sys.modules, "vllm.distributed.device_communicators.shm_broadcast", module)
    spinning.extend_queues()
    condition = SpinCondition()
    condition.last_read = 10
    for _ in range(2):
        assert condition.wait(*args, **kwargs) == (args, kwargs)
        condition.record_read()
        spinning.sleep_afterwards()
        assert condition.last_read == 20
