"""A fixed set of the gateway simulator's seeds, what they reach, and the simulator's own promises."""

import asyncio
import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest
from gateway_simulator import command
from gateway_simulator.faults import Fault
from gateway_simulator.host import Host
from gateway_simulator.loop import SpinError, VirtualLoop
from gateway_simulator.rank import Rank, RankError
from gateway_simulator.request import Request
from gateway_simulator.scenario import MODEL, Trouble
from gateway_simulator.seams import Seams
from gateway_simulator.story import run_seed
from gateway_simulator.world import Version, Weights, World

from patchswarm.daemon.gateway import admission
from patchswarm.daemon.gateway.core.state import GatewayState
from patchswarm.daemon.gateway.update import group_lease

SEEDS = [
    *range(50),
    *(1334, 1362),  # a new gateway finds an engine with torn or doubted weights
    4538,  # a restart and a reload want the same place
    12871,  # an engine is put to sleep as it begins to drain for a restart
    *(57, 259, 379, 382, 420, 966, 1006, 1009, 1063, 1082, 1151, 1217, 1279, 1310, 1345, 1358),
    *(1382, 1391, 1435, 1443, 1542, 1553, 1581, 1632, 1634, 1678, 1751, 1776, 1781, 1817, 1855, 1858),
    *(2025, 2049, 2057, 2111, 2119, 2129, 2180, 2198, 2281, 2286, 2344, 2412, 2415, 2525, 2677, 2733),
    *(2746, 2773, 2780),
]
"""The single ones reach the rare areas, several for each, because a change to the gateway changes what a seed does."""
QUICK_SEEDS = 30
AREAS = {
    *map(str, Trouble),
    *(f"call with {fault}" for fault in Fault),
    *(f"{engine} {has} the plugin" for engine in ("vllm", "sglang") for has in ("with", "without")),
    *("absolute delta", "relative delta", "delta without files", "delta that reloads tensors", "full reload"),
    *("rebuild on demand", "doubt", "slots hashed", "mismatch with the files", "mismatch with the sums"),
    *("answer of an adapter", "answer with a constraint", "answer across an update", "answer on an older prefix"),
    *("request gets WeightVersionMoved", "request gets WeightVersionNotReady", "client hangs up"),
    *("update in a trainer's pause", "drain in a trainer's pause", "trainer leaves its pause to expire"),
    *("somebody else's pause", "somebody else's sleep", "somebody else's sleep without weights"),
    *("restart in a turn", "reload in a turn", "hold on another node", "gateway stopped", "gateway killed"),
    "delta check on a sample",
}


def violations(outcomes):
    return [f"scripts/simulate/gateway --seed {each.seed}: {each.violation}" for each in outcomes if each.rule]


@pytest.fixture(scope="module")
def quick():
    return [run_seed(seed) for seed in SEEDS[:QUICK_SEEDS]]


@pytest.mark.timeout(900)
def test_the_quick_seeds_break_no_rule(quick):
    assert violations(quick) == []


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_the_fixed_seeds_break_no_rule_and_reach_every_area(quick):
    outcomes = [*quick, *map(run_seed, SEEDS[QUICK_SEEDS:])]
    assert violations(outcomes) == []
    missed = AREAS - {area for each in outcomes for area in each.reached}
    assert not missed, f"add to SEEDS the `examples` of {missed} from scripts/simulate/gateway --seeds 3000 --json FILE"


@pytest.mark.slow
def test_no_rule_breaks_if_the_samples_of_the_delta_check_fail(monkeypatch):
    def commit(rank, asked, real=Rank._commit):
        real(rank, asked)
        if asked.sampled and rank._world.troubled:
            rank._faults.suffer(Trouble.FAILED_WRITES)
            rank.forget()
            raise RankError("a module is stale")

    monkeypatch.setattr(Rank, "_commit", commit)
    seeds = [seed for seed in range(200) if (each := World(seed).scenario).plugin and each.on_demand]
    outcomes = list(map(run_seed, seeds[:15]))
    assert {each.seed: each.violation for each in outcomes if each.rule} == {}
    assert any({"delta check on a sample", "rebuild on demand"} <= set(each.reached) for each in outcomes)


@pytest.mark.extended
def test_the_report_lists_the_first_five_seeds_of_each_area(monkeypatch, tmp_path):
    outcome = run_seed(0)
    monkeypatch.setattr(
        command, "run_seed", lambda seed: replace(outcome, seed=seed, reached=["common" if seed % 4 else "rare"])
    )
    assert command.main(["--seeds", "9", "--json", str(tmp_path / "found.json")]) == 0
    examples = json.loads((tmp_path / "found.json").read_text())["examples"]
    assert examples == {"common": [1, 2, 3, 5, 6], "rare": [0, 4, 8]}


@pytest.mark.extended
def test_a_seed_replays_exactly_in_another_process():
    scenarios = {seed: World(seed).scenario for seed in range(200)}
    seed = max(scenarios, key=lambda each: (scenarios[each].nodes, len(scenarios[each].troubles)))
    environment = os.environ | {"PYTHONPATH": str(Path(command.__file__).parents[1]), "PYTHONHASHSEED": "random"}
    line = [sys.executable, "-P", "-m", command.__name__, "--seed", str(seed)]
    printed = subprocess.run(line, env=environment, capture_output=True, text=True, check=True).stdout
    trace = run_seed(seed).trace
    assert len(trace) > 100
    assert printed.splitlines()[:-1] == trace


def test_a_failure_names_its_seed_and_sets_the_exit_code(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(GatewayState, "owed", property(lambda _: 1 / 0))
    assert command.main(["--first", "7", "--seeds", "2", "--json", str(tmp_path / "found.json")]) == 3
    assert "scripts/simulate/gateway --seed 8: crash: " in capsys.readouterr().out
    assert list(json.loads((tmp_path / "found.json").read_text())["failures"]) == ["7", "8"]


@pytest.mark.extended
def test_a_run_leaves_the_real_clock_and_network_in_place():
    run_seed(0)
    assert admission.time is time
    assert aiohttp.ClientSession is aiohttp.client.ClientSession
    before_s = time.monotonic()
    assert before_s <= admission.Update("s", (0, 1), admission.Drain.ALL, 1.0).began_s <= time.monotonic()


def test_a_busy_loop_ends_the_run():
    async def spin():
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0)

    with pytest.raises(SpinError):
        VirtualLoop().run(spin())


def lone_host(folder, **settings):
    world = World(0)
    world.scenario = replace(
        world.scenario, hosts=1, nodes=1, supervised=False, streams=(MODEL,), reload_s=0.2, **settings
    )
    world.versions = {MODEL: [Version(MODEL, 0), Version(MODEL, 1)]}
    seams = Seams(world, folder)
    return world, seams, Host(world, seams, 0)


def test_damaged_files_are_not_believed_over_the_signed_sums(tmp_path):
    world, seams, host = lone_host(tmp_path, plugin=True, on_demand=True)

    async def story():
        await host.daemons[0].fetch(world.versions[MODEL][1])
        scrub = asyncio.create_task(host.daemons[0].damage(MODEL, unnoticed_s=3600))
        host.start()
        await asyncio.sleep(20)
        assert not scrub.done()
        assert set(host.api.engine.holds(MODEL)) == {Weights(1)}
        assert host.seen.status().ready

    with seams.installed():
        world.loop.run(story())


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_an_engine_that_restarts_between_its_load_and_its_resume_gets_no_request(engine, tmp_path, monkeypatch):
    """Few seeds do this. The daemon is slow to end the lease, and the new process confirms the resume."""
    monkeypatch.setattr(group_lease, "GLANCE_S", 60.0)
    world, seams, host = lone_host(tmp_path, engine=engine, plugin=False, on_demand=False)
    host.faults.suffer(Trouble.ENGINE_RESTARTS)
    host.seen.requests.append(request := Request(number=0, stream=MODEL, sent_s=0.0))
    daemon, answers = host.daemons[0], asyncio.Event()

    async def slow_release(ask, call=daemon.call):
        if ask.method == "DELETE":
            await answers.wait()
        return await call(ask)

    async def story():
        await daemon.fetch(world.versions[MODEL][1])
        host.start()
        await asyncio.sleep(2)
        assert (host.api.engine.label, host.api.engine.paused) == ("1", True)
        sent = asyncio.create_task(host.send(request))
        host.api.kill()
        await asyncio.sleep(5)
        host.boot()
        answers.set()
        await sent
        assert request.generation is None
        await asyncio.sleep(5)
        assert (host.api.engine.label, host.seen.status().ready) == ("1", True)

    daemon.call = slow_release
    with seams.installed():
        world.loop.run(story())
