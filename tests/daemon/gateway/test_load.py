"""A gateway reports the load of either engine in the same way."""

import asyncio
from types import SimpleNamespace

import pytest
from support.timing import MS, until

from patchswarm.daemon.gateway import load
from patchswarm.daemon.gateway.drivers.base import EngineHungError, EngineRefusedError
from patchswarm.daemon.gateway.load import LOAD_HEADER, LoadReport, report_load

VLLM = """\
# HELP vllm:num_requests_running Number of requests in model execution batches.
vllm:num_requests_running{engine="0",model_name="a} 9"} 3.0
vllm:num_requests_running{engine="1",model_name="a} 9"} 4.0
vllm:num_requests_waiting{engine="0",model_name="a} 9"} 0.0
vllm:num_requests_waiting{engine="1",model_name="a} 9"} 2.0
vllm:num_requests_waiting_by_reason{engine="1",model_name="a} 9",reason="capacity"} 2.0
vllm:kv_cache_usage_perc{engine="0",model_name="a} 9"} 0.2
vllm:kv_cache_usage_perc{engine="1",model_name="a} 9"} 1.0
"""
SGLANG = {
    "loads": [
        {"num_running_reqs": 3, "token_usage": 0.2},
        {"num_running_reqs": 4, "num_waiting_reqs": 2, "token_usage": 1.0},
    ]
}


@pytest.mark.parametrize(
    ("name", "answer", "expected"),
    [
        ("vllm", VLLM, (5, 7, 2, 60)),
        ("sglang", SGLANG, (5, 7, 2, 60)),
        ("vllm", EngineHungError("busy"), (0, 0, 0, 0)),
        ("vllm", "process_cpu_seconds_total 1.0\n", None),
        ("vllm", VLLM.replace("3.0", "NaN"), None),
        ("sglang", {"loads": "none"}, None),
        ("sglang", EngineRefusedError("no such route", 404), None),
    ],
)
async def test_the_ranks_add_up_and_an_unusable_answer_is_no_report(monkeypatch, name, answer, expected):
    monkeypatch.setattr(load, "POLL_S", MS)
    calls, headers, gate = [], {}, SimpleNamespace(blocked="", active=5)

    async def call(*arguments, **_):
        calls.append(arguments)
        if isinstance(answer, Exception):
            raise answer
        return answer

    task = asyncio.create_task(report_load(SimpleNamespace(name=name, call=call), gate, headers))
    await until(lambda: len(calls) > 1)
    report = LoadReport.parse(headers.get(LOAD_HEADER, ""))
    assert (report and (report.requests, report.running, report.waiting, report.cache_percent)) == expected
    if report:
        gate.active, asked = 0, len(calls)
        await until(lambda: LoadReport.parse(headers[LOAD_HEADER]).serial > report.serial + asked + 2)
        assert (headers[LOAD_HEADER].endswith(" 0 0 0 0"), len(calls)) == (True, asked)  # an idle engine is left alone
    task.cancel()
