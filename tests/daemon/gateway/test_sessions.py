"""Sessions keep their prefixes and their ranks. The stand-ins answer with the weights that cached a prefix."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from patchswarm.daemon.config.schema import Gateway
from patchswarm.daemon.errors import ConfigError
from patchswarm.daemon.gateway import sessions
from patchswarm.daemon.gateway.admission import Admission
from patchswarm.daemon.gateway.constraint import Constraint
from patchswarm.daemon.gateway.main import configured
from patchswarm.daemon.gateway.sessions import RankPins
from patchswarm.daemon.gateway.update.follower import Follower, Target
from patchswarm.daemon.gateway.update.prefix_cache import PrefixCache
from patchswarm.daemon.gateway.version_policy import Applied
from patchswarm.daemon.ipc.schemas import Doubt

PICTURE = [{"role": "user", "content": [{"image_url": {"url": "data:,"}}]}]


@pytest.fixture
def serve(open_gateway, node):
    """Start a gateway at version 1, with `turn` and `update` for short tests."""

    async def start(engine, age=2, **settings):
        await node.commit(1)
        gateway = await open_gateway(engine, prefix_cache_age=age, **settings)
        await gateway.until(lambda status: all(each.applied for each in status.streams) and status.state == "idle")

        async def turn(session="", headers=None, **fields):
            """Return the version of the prefix that was used, after checking it against the label."""
            named = {"X-Session-Id": session} if session else {}
            answer = await gateway.ask("/invocations", {"messages": []} | fields, headers=named | (headers or {}))
            assert answer.status == 200, answer.body
            source = answer.json()["weight_version_cache"]
            assert source == answer.json()["choices"][0]["content"] == int(answer.headers["X-Weight-Version-Cache"])
            return source

        async def update(version, **options):
            await node.commit(version, **options)
            await gateway.at(version)

        gateway.turn, gateway.update = turn, update
        return gateway

    return start


async def test_a_session_or_a_salt_keeps_its_prefix_until_it_is_too_old(serve, engine):
    gateway = await serve(engine)

    async def turns():
        return [
            await gateway.turn("a"),
            await gateway.turn(headers={"X-SMG-Routing-Key": "b"}),
            await gateway.turn(f"overruled {gateway.status.applied.version}", {"X-Patchswarm-Session": "c"}),
            await gateway.turn(cache_salt="1"),
        ]

    assert await turns() == [1] * 4
    await gateway.update(2)
    assert await turns() == [1] * 4
    assert [await gateway.turn(), await gateway.turn("new"), await gateway.turn("new", cache_salt="1")] == [2] * 3
    await gateway.update(3)
    assert (await turns(), await gateway.turn("new")) == ([1] * 4, 2)
    stream = await gateway.ask("/invocations", {"messages": [], "stream": True}, headers={"X-Session-Id": "a"})
    assert (stream.events()[-1]["weight_version_cache"], stream.events()[-1]["weight_version_start"]) == (1, 3)
    assert stream.headers["X-Weight-Version-Cache"] == "1"
    await gateway.update(4)
    assert (await turns(), await gateway.turn("new")) == ([4] * 4, 2)


@pytest.mark.parametrize("age", [0, 2])
async def test_a_bound_is_honoured_or_refused(serve, sglang, age):
    gateway = await serve(sglang, age)
    assert [await gateway.turn(name) for name in "abc"] == [1] * 3
    await gateway.update(2)
    assert await gateway.turn("a", weight_version={"min_cache_version": 1}) == (1 if age else 2)
    assert await gateway.turn("b", weight_version={"min_cache_version": 2}) == await gateway.turn("b") == 2
    assert await gateway.turn("c", {"X-Weight-Version-Min-Cache": "2"}) == 2
    for status, fields in [
        (409, {"weight_version": {"min_cache_version": 3, "wait_s": 0}}),
        (400, {"weight_version": {"min_cache_version": 2, "max_version": 1}}),
        (400, {"weight_version": {"min_cache_version": 1}, "bootstrap_room": 7}),
        (400, {"min_cache_version": 1}),
    ]:
        answer = await gateway.generate(**fields)
        assert (answer.status, b"min_cache_version" in answer.body) == (status, True)
    assert (await gateway.generate(session_params={"id": "x"})).json()["meta_info"]["weight_version_cache"] == 0


async def test_sessions_begin_again_when_their_history_is_broken(serve, engine, node):
    gateway = await serve(engine, 100)
    assert await gateway.turn("a") == 1
    await gateway.update(2, label="rollback to 0")
    assert await gateway.turn("a") == 2
    await gateway.update(3, epoch=2)
    assert await gateway.turn("a") == 3

    await gateway.ask("/unknown", {})  # it may have cached something without a key
    await gateway.update(4, epoch=2)
    assert await gateway.turn("a") == 4

    await gateway.update(5, epoch=2)
    assert await gateway.turn("a") == 4
    doubt = Doubt(id="d", first=(2, 4), last=(2, 4), at=0, reason="wrong bytes")
    gateway.updater.context.model.doubts.heard("another host", [doubt])
    assert await gateway.turn("a") == 5

    await gateway.update(6, epoch=2)
    assert await gateway.turn("a") == 5
    moves = len(gateway.status.moves)
    engine.label = "loaded by somebody else"
    await gateway.until(lambda status: len(status.moves) > moves)
    assert await gateway.turn("a") == 6


async def test_an_adapters_session_outlives_neither_its_own_updates_nor_the_models(serve, vllm, node):
    await node.commit(11, stream="poet")
    gateway = await serve(vllm, adapters={"poet": "poet"})

    async def poet():
        answer = await gateway.ask("/v1/completions", {"model": "poet"}, headers={"X-Session-Id": "a"})
        return answer.json()["weight_version_cache"], vllm.generated[-1]["cache_salt"]

    first = await poet()
    assert (first[0], await gateway.turn("a")) == (11, 1)
    await node.commit(12, stream="poet")
    await gateway.until(lambda status: status.streams[1].applied.version == 12 and status.state == "idle")
    second = await poet()
    assert (second[0], second[1] == first[1]) == (12, False)
    await gateway.update(2)
    later = await poet()
    assert (later[0], later[1] == second[1], await gateway.turn("a")) == (12, False, 1)


@pytest.mark.parametrize("obstacle", ["full memory", "failed load", "running media", "no encoder route"])
async def test_vllm_clears_its_caches_if_it_must(serve, vllm, node, obstacle):
    vllm.extensible_cache = obstacle == "full memory"
    gateway = await serve(vllm)
    await gateway.turn("a", messages=PICTURE)
    vllm.faults = {
        "failed load": {"/collective_rpc": ["refuse"]},
        "no encoder route": {"/reset_encoder_cache": ["refuse"]},
    }.get(obstacle, {})
    await vllm.allow(0)
    messages = PICTURE if obstacle == "running media" else []
    running = asyncio.create_task(gateway.generate("/v1/completions", messages=messages))
    await vllm.until(lambda: vllm.running)
    await gateway.update(2)
    assert not vllm.cache
    await vllm.allow(None)
    assert (await running).status == 200

    assert await gateway.turn("b") == 2
    resets = vllm.count("/reset_encoder_cache")
    await gateway.update(3)
    kept = obstacle != "full memory"
    assert await gateway.turn("b") == (2 if kept else 3)
    assert vllm.count("/reset_encoder_cache") == resets + kept


async def test_the_oldest_sessions_are_forgotten(serve, vllm, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.gateway.sessions.MAX_SESSIONS", 2)
    gateway = await serve(vllm)
    for name in "abac":
        await gateway.turn(name)
    await gateway.update(2)
    assert [await gateway.turn(name) for name in "acb"] == [1, 1, 2]


def test_the_setting_is_strict_by_default_and_needs_an_engine_with_cache_keys():
    def age(**keys):
        return configured(Gateway(listen="127.0.0.1:1", **keys), "socket").prefix_cache_age

    assert (age(), age(prefix_cache="session"), age(prefix_cache="session", prefix_cache_age=3)) == (0, 8, 3)
    with pytest.raises(ConfigError, match="needs vllm or sglang"):
        age(prefix_cache="session", engine="openai")


async def test_an_age_without_session_mode_is_warned_of(open_gateway, vllm):
    def warnings(**keys):
        return configured(Gateway(listen="127.0.0.1:1", **keys), "socket").warnings

    assert warnings() == warnings(prefix_cache="session", prefix_cache_age=3) == ()
    with capture_logs() as logged:
        await open_gateway(vllm, warnings=warnings(prefix_cache_age=3))
    said = [each["event"] for each in logged if each["log_level"] == "warning"]
    assert "--prefix-cache-age has no effect without --prefix-cache session" in said


@pytest.mark.extended
async def test_a_session_gets_a_rank_unless_its_client_chooses_one(serve, engine):
    engine.replicas, engine.options = 2, {"internal_states": [{}, {}]}
    gateway = await serve(engine, 0)

    async def rank(session, headers=None):
        await gateway.turn(session, headers)
        return engine.headers[-1].get("X-Data-Parallel-Rank")

    assert [await rank(name) for name in ("a", "b", "c", "", "c", "b", "a")] == ["0", "1", "0", None, "0", "1", "0"]
    assert [await rank("a", {"X-Data-Parallel-Rank": each}) for each in ("1", "7", "x")] == ["1", "7", "x"]
    assert await rank("a") == "1"
    if engine.kind == "sglang":
        for fields, expected in [({}, 1), ({"routed_dp_rank": 0}, 0), ({"data_parallel_rank": 1}, 1)]:
            await gateway.ask("/generate", {"text": "hi"} | fields, headers={"X-Session-Id": "b"})
            assert engine.generated[-1].get("routed_dp_rank") == expected


def test_new_sessions_take_the_least_busy_rank_and_an_overloaded_rank_is_left():
    pins = RankPins()
    with contextlib.ExitStack() as stack:

        def start(session, ranks=3, chosen=None):
            return stack.enter_context(pins.running(session, ranks, chosen))

        assert [start(b"", chosen=0), start(b"", chosen=0), start(b"a"), start(b"b"), start(b"c")] == [0, 0, 1, 2, 1]
        assert start(b"b", ranks=2) in {0, 1}
        assert {start(b"a") for _ in range(60)} == {1}
        assert {start(b"a") for _ in range(200)} == {0, 1, 2}


def test_the_session_that_was_seen_longest_ago_is_forgotten_first(monkeypatch):
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 2)
    table = sessions.SessionTable()
    visits = [table.update([name.encode()], lambda count: (count or 0) + 1) for name in "abacabc"]
    assert visits == [1, 1, 2, 1, 3, 1, 1]


class OneSession:
    """A session on a prefix cache of age 2, without a gateway. It begins at version 1."""

    def __init__(self):
        self.served, self.follower = {"qwen": Applied(1, 1, "")}, Follower(None, Target("qwen"), None)
        self.cache = PrefixCache(SimpleNamespace(applied=self.served.get), [self.follower])
        self.cache.max_age = 2
        self.prefix()

    def prefix(self, **constraint):
        admission = Admission("qwen", Constraint(**constraint), self.served["qwen"], None)
        return self.cache.weights(admission, b"session", {})["qwen"].version

    def update(self, version, *, kept=True):
        with self.cache.carried("qwen", kept=kept):
            self.served["qwen"] = Applied(1, version, "")
        return self.prefix()


def test_a_prefix_is_used_up_to_its_age_and_down_to_the_version_that_a_request_allows():
    session = OneSession()
    assert [session.update(each) for each in range(2, 6)] == [1, 1, 4, 4]
    assert [session.prefix(min_cache_version=each) for each in (4, 5)] == [4, 5]


def test_a_prefix_ends_with_a_flush_a_new_doubt_or_a_load_of_the_same_version():
    session = OneSession()
    assert [session.update(2, kept=False), session.update(3)] == [2, 2]
    session.follower.doubts.heard("", [Doubt(id="new", first=(1, 2), last=(1, 2), at=0, reason="")])
    assert [session.prefix(), session.update(4)] == [3, 3]
    session.served["qwen"] = Applied(1, 4, "")
    assert session.update(5) == 5


def test_no_prefix_is_carried_into_a_new_epoch_or_a_rollback():
    following = Applied(1, 2, ""), Applied(2, 2, ""), Applied(1, 2, "", "rollback to 0")
    assert [OneSession().cache.may_carry(Applied(1, 1, ""), each) for each in following] == [True, False, False]
