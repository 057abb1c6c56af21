"""The merged exposition has every host's samples under their own names, and a trainer can always parse it."""

import asyncio
import threading

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from daemon.route.reported import samples_of
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from patchswarm.daemon.route import api
from patchswarm.daemon.route.engine_metrics import merge_metrics
from patchswarm.daemon.route.workers import Worker


def test_hosts_are_kept_apart_and_families_together():
    text = '# TYPE wait histogram\nwait_sum{engine="0",path="a}b"} 2.0\n# TYPE up gauge\nup 1\n'
    assert merge_metrics({"b": text, "a": text}) == (
        "# TYPE wait histogram\n"
        'wait_sum{engine="a/0",path="a}b",worker_addr="a"} 2.0\n'
        'wait_sum{engine="b/0",path="a}b",worker_addr="b"} 2.0\n'
        "# TYPE up gauge\n"
        'up{worker_addr="a"} 1\n'
        'up{worker_addr="b"} 1\n'
    )


@pytest.mark.parametrize("value", ["NaN", "+Inf", "-1.5e+08", "9007199254740993", "1 1700000000123"])
@pytest.mark.parametrize("name", ["vllm:tokens", "vllm:tokens_total", "vllm:tokens_created"])
def test_names_comments_and_values_are_unchanged(name, value):
    comments = f"# HELP {name} One \\n two.\n# TYPE {name} counter\n"
    assert merge_metrics({"a": f"{comments}{name} {value}\n"}) == f'{comments}{name}{{worker_addr="a"}} {value}\n'


@given(st.text('ab\\n"\n{},= #é'))
def test_an_engines_samples_keep_their_labels(model):
    registry, names = CollectorRegistry(), ["engine", "model_name"]
    Gauge("vllm:num_requests_running", "Running.", names, registry=registry).labels(0, model).set(3)
    Counter("vllm:prompt_tokens", "Tokens.", names, registry=registry).labels(0, model).inc(5)
    Histogram("vllm:wait_seconds", "Wait.", names, registry=registry, buckets=[1]).labels(0, model).observe(2)
    text = generate_latest(registry).decode()
    ours = {"engine": "a/0", "worker_addr": "a", "model_name": model}
    assert samples_of(merge_metrics({"a": text})) == [
        each._replace(labels=each.labels | ours) for each in samples_of(text)
    ]


def test_an_engines_own_worker_addr_is_prefixed_and_not_repeated():
    assert merge_metrics({"a": 'up{worker_addr="x"} 1'}) == 'up{worker_addr="a/x"} 1\n'


@pytest.mark.parametrize(
    "line",
    [
        "<html>Bad Gateway</html>",
        "Bad Gateway",
        "# TYPE up",
        "# TYPE up nonsense",
        'up{a="1" 2',
        "up{a} 2",
        'up{a="1} 2',
        'up{a b="1"} 2',
        'up{__name__="x"} 2',
        'up{a="\0"} 2',
        'up{a="1"} 1 # {t="1"} 0.5 17',
        'up{a="1"} 1 up{b="2"} 3',
        pytest.param('up{a="1"} ' + "9" * 400 + ' x{b="2"} 3', id="a value that overflows"),
        pytest.param('up{a="' + "x" * 70_000 + '"} 2', id="long labels"),
    ],
)
def test_a_malformed_line_is_dropped_alone(line):
    merged = merge_metrics({"a": f"{line}\nup 1\n", "b": "# TYPE up gauge\nup 1\n"})
    assert merged == '# TYPE up gauge\nup{worker_addr="a"} 1\nup{worker_addr="b"} 1\n'


@given(st.text('a1\\"{},= #\t'))
def test_no_labels_of_one_host_make_the_merged_text_unreadable(labels):
    assert samples_of(merge_metrics({"a": f"up{{{labels}}} 2", "b": "up 1"}))[-1][:3] == ("up", {"worker_addr": "b"}, 1)


async def test_the_router_merges_in_a_thread(monkeypatch):
    async def metrics(_request):
        return web.Response(text='vllm:up{model_name="é"} 1\n')

    def merge(texts):
        assert threading.current_thread() is not threading.main_thread()
        return merge_metrics(texts)

    monkeypatch.setattr(api, "merge_metrics", merge)
    (app := web.Application()).router.add_get("/metrics", metrics)
    async with TestServer(app) as gateway:
        worker = Worker(f"http://127.0.0.1:{gateway.port}", "127.0.0.1", "127.0.0.1", gateway.port, tls=False)
        fleet = api.FleetApi(lambda: {"a": api.Target(worker, True, (1, 1))}, lambda: asyncio.sleep(0), stream="s")
        async with TestClient(TestServer(fleet.application())) as router:
            response = await router.get("/engine_metrics")
            assert response.headers["Content-Type"] == "text/plain; charset=utf-8"
            assert await response.text() == 'vllm:up{model_name="é",worker_addr="a"} 1\n'
