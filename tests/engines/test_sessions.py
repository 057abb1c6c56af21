"""Sessions keep their cached prefixes in the real engines. `scripts/suites/engines -s` prints the counts."""

import random

import pytest
from engines.conftest import HEADERS

SETUPS = ("sessions",)


class Agent:
    """A conversation of token IDs that grows by a few tokens in each turn."""

    def __init__(self, rig, headers=None, path="/v1/completions", **fields):
        self.rig, self.headers, self.path, self.fields = rig, HEADERS | (headers or {}), path, fields
        self.tokens = random.SystemRandom().choices(range(10, 200), k=650)

    async def turn(self, **fields):
        """Return the number of cached tokens, and the version that they may come from."""
        self.tokens += range(10, 20)
        if self.path == "/generate":
            body = {"input_ids": self.tokens, "sampling_params": {"max_new_tokens": 1}}
        else:
            body = {"model": "model", "prompt": self.tokens, "max_tokens": 1}
        answer = await self.rig.gateway.ask(self.path, body | self.fields | fields, headers=self.headers)
        assert answer.status == 200, answer.body
        told = answer.json().get("meta_info") or answer.json()
        details = told if self.path == "/generate" else told["usage"].get("prompt_tokens_details") or {}
        return details.get("cached_tokens", 0), told["weight_version_cache"]


async def restart(rig, **settings):
    await rig.restart_gateway(**settings)
    await rig.until(lambda status: status.ready and status.applied)


@pytest.mark.parametrize("update", ["auto", "full"])
async def test_a_turn_after_an_update_has_as_much_cached_as_one_without(rig, setup, update):
    await restart(rig, prefix_cache_age=3, update=update)
    agents = {"session": Agent(rig, {"X-Session-Id": "a"}), "salt": Agent(rig, cache_salt="1")}
    if "sglang" in setup:
        agents["native"] = Agent(rig, {"X-SMG-Routing-Key": "b"}, "/generate")
    anonymous, bounded = Agent(rig), Agent(rig, {"X-Session-Id": "c"})
    for agent in (*agents.values(), anonymous, bounded):
        assert await agent.turn() == (0, 1)
    without = {name: (await agent.turn())[0] for name, agent in agents.items()}
    assert min(without.values()) >= 600

    for version, checkpoint in enumerate([rig.checkpoints.middle, rig.checkpoints.first, rig.checkpoints.final], 2):
        report = await rig.update(checkpoint)
        assert report.method == ("full" if update == "full" else "delta"), report
        for name, agent in agents.items():
            cached, source = await agent.turn()
            print(f"{setup} {report.method} {name}: {cached} of {len(agent.tokens)} cached, {without[name]} before")
            assert source == 1
            assert cached >= 0.9 * without[name]
        assert await anonymous.turn() == (0, version)
        assert await bounded.turn(weight_version={"min_cache_version": version}) == (0, version)
    assert await rig.output(4) == rig.fresh

    await rig.update(rig.checkpoints.middle)
    assert await agents["session"].turn() == (0, 5)


async def test_by_default_no_prefix_outlives_an_update(rig):
    agent = Agent(rig, {"X-Session-Id": "a"}, cache_salt="1")
    await agent.turn()
    assert (await agent.turn())[0] >= 600
    for version, checkpoint in enumerate([rig.checkpoints.middle, rig.checkpoints.final], 2):
        await rig.update(checkpoint)
        assert await agent.turn() == (0, version)


class TestMedia:
    SETUPS = ("llava-family",)

    async def test_prefixes_outlive_an_update_and_embeddings_do_not(self, rig):
        await restart(rig, prefix_cache_age=3)
        agent = Agent(rig, {"X-Session-Id": "a"})
        await agent.turn()
        await rig.update(rig.checkpoints.middle)
        assert await rig.output(2) != rig.fresh
        assert (await rig.update(rig.checkpoints.final)).method == "delta"
        assert await rig.output(3) == rig.fresh
        cached, source = await agent.turn()
        assert (cached >= 600, source) == (True, 1)


class TestRanks:
    SETUPS = ("dp2-parallel", "dp2-ep2-parallel")

    async def test_a_session_stays_on_its_rank_and_new_ones_use_both(self, rig, setup):
        paths = ["/v1/completions", "/generate" if "sglang" in setup else "/v1/completions"]
        agents = [Agent(rig, {"X-Session-Id": str(number)}, paths[number % 2]) for number in range(3)]
        # With an odd number of sessions, the engine's own rotation would give each the other rank in every round.
        assert [(await agent.turn())[0] for agent in agents] == [0] * 3
        assert min([(await agent.turn())[0] for agent in agents]) >= 600

        for agent in agents:
            agent.headers["X-Data-Parallel-Rank"] = "1"
        assert [(await agent.turn())[0] > 0 for agent in agents] == [False, True, False]
