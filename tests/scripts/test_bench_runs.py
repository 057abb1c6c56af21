"""Every benchmark and each of its parts runs at a tiny size.

test_bench_downloads.py has those that need downloads. test_bench_sharded.py has one more.
"""

import importlib.util
import re
import shutil
import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from benchmarks.engine_cost import Moe
from benchmarks.fleet.job import Weights, standard_job
from benchmarks.join import baseline
from benchmarks.join import cases as join
from benchmarks.step import command as step
from benchmarks.step import meter, model
from benchmarks.step.terabyte import measurement
from benchmarks.week import events as week
from local_fleet import LocalFleet, scratch
from support.running import tiny_runs
from wanlab import hostile
from wanlab.cases import case
from wanlab.namespaces import missing
from workloads import codec_data

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]  # some take minutes of CPU time

ROOT = Path(__file__).parents[2]
BENCH = ROOT / "scripts/bench"
MODULES = dict(re.findall(r"^([a-z-]+) +(\S+)", BENCH.read_text().split('benchmarks="')[1].split('"')[0], re.MULTILINE))
MIB = 2**20

forks_torch = pytest.mark.preload("torch.distributed.fsdp")
needs_lab = pytest.mark.skipif(bool(missing()), reason=f"the WAN lab needs {missing()}")
needs_haproxy = pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy")


@pytest.fixture
def run(tmp_path):
    return partial(tiny_runs.run, file=tmp_path / "figures.json")


@pytest.fixture
def start(tmp_path):
    return partial(tiny_runs.start, file=tmp_path / "figures.json")


def values(document):
    return {each["name"]: each["value"] for each in document["targets"]}


def only(plan, *names):
    """Return a plan of the lab with fewer hosts."""
    hosts = tuple(host for host in plan.hosts if host.name in names)
    sites = tuple(site for site in plan.sites if site.name in {host.site for host in hosts})
    return replace(plan, hosts=hosts, sites=sites, delays_s={("a", "b"): 0.005})


def tiny_case(name, seed):
    full = case(name, seed)
    return replace(full, plan=only(full.plan, "head", "b1"), size_bytes=MIB)


def test_the_script_lists_the_benchmarks_and_refuses_other_names():
    listed = subprocess.check_output([BENCH], text=True)
    assert re.findall(r"^  (\S+)", listed, re.MULTILINE) == list(MODULES) != []
    done = subprocess.run([BENCH, "ste"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (2, "error: there is no benchmark 'ste'; scripts/bench lists them\n")


@pytest.mark.parametrize(("name", "module"), MODULES.items())
def test_a_name_starts_a_module_that_has_a_tiny_run(name, module):
    assert importlib.util.find_spec(module)
    tests = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    assert f'"{module}' in tests or f'script("{name}"' in tests


@pytest.mark.slow
def test_end_to_end_streaming(run):
    found = run("benchmarks.end_to_end.command", "--only streaming --size 8MiB --rounds 1")
    assert list(values(found)) == ["streamed over not streamed"]


@pytest.mark.slow
def test_end_to_end_on_local_links(run):
    found = run("benchmarks.end_to_end.command", "--only local --size 8MiB --rounds 1 --hosts 1")["figures"]
    assert 0 < found["patchswarm, MB"] < found["delta folder, MB"]


@pytest.mark.slow
@needs_lab
@pytest.mark.skipif(not all(map(shutil.which, ("weed", "varnishd", "nft"))), reason="needs SeaweedFS, Varnish and nft")
def test_fleet_beside_a_bucket(run, monkeypatch, tmp_path):
    def small_job(*sizes):
        job = standard_job(*sizes)
        plan = only(job.plan, "head", "b1", "b2")
        return replace(job, plan=plan, joiners=tuple(replace(each, site="b") for each in job.joiners[:2]))

    monkeypatch.setattr("benchmarks.fleet.command.standard_job", small_job)
    found = run("benchmarks.fleet.command", f"--mib 16 --mbit 100 --steps 4 --missed 2 --rounds 1 --svg {tmp_path}/a")
    bars = [float(each) for each in re.findall(r'<rect [^>]*width="([^"]+)"', (tmp_path / "a").read_text())]
    assert len(found["targets"]) == 8
    ours, direct, cached = (found["figures"][side] for side in ("patchswarm", "bucket", "caches"))
    assert 0 < ours["patch, MB"] < direct["patch, MB"] == cached["patch, MB"]
    assert bars[4] / bars[5] == pytest.approx(0.5, rel=0.3)  # the bytes with caches, over those without
    for side, copies in (direct, 2), (cached, 1):
        assert side["between sites per step, MB"] == pytest.approx(copies * side["patch, MB"], rel=0.3)
        assert side["between sites in the join, MB"] == pytest.approx(copies * 0.78 * 16 * MIB / 1e6, rel=0.3)
    assert cached["between sites in the catch-up, MB"] < cached["patch, MB"] / 10
    assert ours["between sites in the join, MB"] < cached["between sites in the join, MB"] / 2


def test_a_step_of_the_fleets_job_changes_one_percent():
    weights = Weights(4 * MIB)
    for _ in range(3):
        before = weights.bits.copy()
        weights.step()
        assert (before != weights.bits).mean() == pytest.approx(0.01, rel=0.1)
    with pytest.raises(SystemExit, match="the weights of b2 differ"):
        weights.check(["b1", "b2"], [weights.digest, "another"])


@pytest.mark.slow
@needs_lab
def test_wan_lab(run, monkeypatch):
    monkeypatch.setattr("wanlab.command.case", tiny_case)
    monkeypatch.setattr("wanlab.experiment._SETTLE_S", 0)
    assert run("wanlab.command", "run T1")["identical"] == {"b1": True}


@pytest.mark.slow
@needs_lab
def test_hostile_member(run, monkeypatch):
    plan = only(hostile.plan_of(1), "head", "b1", hostile.HOSTILE)
    monkeypatch.setattr(hostile, "plan_of", lambda _: plan)
    monkeypatch.setattr(hostile, "WAYS", hostile.WAYS[:1])
    found = values(run("wanlab.hostile", "--mib 1 --quiet 1"))
    assert found["honest hosts left out"] == found["honest hosts that sent wrong bytes"] == 0


@pytest.mark.slow
def test_codec_on_synthetic_weights(run, monkeypatch):
    synthetic = codec_data.synthetic
    monkeypatch.setattr(codec_data, "synthetic", lambda _, *rest, **named: synthetic(1 << 17, *rest, **named))
    found = run("benchmarks.codec", "--quick --only synthetic")["synthetic 1.00%"]
    assert 0 < found["bands 4"]["bytes"] < found["total"]


@pytest.mark.slow
def test_engine_as_a_client(run, monkeypatch):
    monkeypatch.setattr("benchmarks.engine.LEASES", 3)
    assert len(run("benchmarks.engine", "--mib 16 --rounds 1")["targets"]) == 6


@pytest.mark.slow
@forks_torch
@pytest.mark.parametrize("part", ["many", "large"])
def test_inside_an_engine(run, monkeypatch, part):
    monkeypatch.setattr("benchmarks.engine_cost.SHARES", (0.01,))
    (found,) = run("benchmarks.engine", f"--inside --only {part} --scale 0.01")["models"].values()
    assert {"pause at 1.0%, ms", "relative pause at 1.0%, ms"} <= found.keys()


@pytest.mark.slow
@forks_torch
def test_the_publish_plans_of_a_large_model_cover_its_checkpoint(run, monkeypatch):
    monkeypatch.setattr("benchmarks.models.command.isolate", lambda: None)  # its process group opens no socket
    (found,) = run("benchmarks.models.command", "--models gpt-oss-120b --only publish --layers 8")["models"].values()
    assert found["fsdp2"]["planned_gb"] == found["megatron"]["planned_gb"] == found["gb"]


@pytest.mark.slow
def test_history(run):
    rows = run("benchmarks.history", "--versions 20")["rows"]
    assert [row["version"] for row in rows] == list(range(1, 21))
    assert rows[-1]["head, files"] > rows[0]["head, files"]


@pytest.mark.slow
@needs_haproxy
def test_router_with_waiting_requests(run, monkeypatch):
    monkeypatch.setattr("benchmarks.route.waiting.LARGE_REQUESTS", 2)
    assert run("benchmarks.route.command", "--only waiting --requests 4")["waiting"]["failed"] == 0


@pytest.mark.slow
@needs_haproxy
def test_router_with_far_hosts(run, monkeypatch):
    small = {"turns.ROUNDS": 1, "turns.AT_ONCE": 2, "cpu.AT_ONCE": 2, "cpu.SECONDS": 0.5, "cpu.REQUESTS": 200}
    for constant, value in (small | {"cpu.ROUNDS": 1, "cpu.PUBLISHES": 1}).items():
        monkeypatch.setattr(f"benchmarks.route.{constant}", value)
    found = run(
        "benchmarks.route.command", f"--only turns,cpu --round-trip-ms 20 --hosts 2 --streams 4 --against {ROOT}"
    )
    assert list(found["turns"]) == ["relay alone", "HAProxy alone", "tunnel"]
    assert all(path["a short request, s"] > 0.018 for path in found["turns"].values())
    assert found["turns"]["relay alone"]["bytes on the wire over the turns'"] == pytest.approx(1, abs=0.01)
    assert found["turns"]["tunnel"]["bytes on the wire over the turns'"] < 0.4
    for build in "this", "the other":
        assert {"daemon", "worker 0", "HAProxy"} <= found["cpu"][build]["µs per MB"].keys()


@pytest.mark.slow
@needs_haproxy
@needs_lab
def test_router_in_the_wan_lab(run, monkeypatch):
    for constant, value in {"AT_ONCE": 2, "CONNECTIONS": (1, 2), "IDLE_S": 0}.items():
        monkeypatch.setattr(f"benchmarks.route.wan.{constant}", value)
    paths = run("benchmarks.route.command", "--only wan --round-trip-ms 10 --loss 0 --congestion cubic")["wan, 0% loss"]
    assert list(paths) == ["1 x cubic", "2 x cubic", "tunnel"]
    assert all(path["turns at once, MB/s"] > 0 for path in paths.values())


@pytest.mark.slow
@needs_haproxy
def test_soak(run):
    """These rounds hit both engines, a gateway, the head's daemon, HAProxy, the trainer and two links."""
    found = run("benchmarks.soak.command", "--seed 54343 --rounds 1-2 --hosts 2 --streams 6")
    missed = [each["name"] for each in found["targets"] if not each["met"] and each["unit"] != " s"]
    assert not missed, (found["recovery_s"], found["exits"])
    assert list(found["recovery_s"]) == ["1", "2"]


@pytest.mark.slow
@needs_lab
@pytest.mark.preload("torch._dynamo", "patchswarm.daemon.engines.worker")
@pytest.mark.parametrize("only", ["--only rollback", pytest.param("", marks=pytest.mark.slow)])
def test_week(run, rank_server, only):
    found = run("benchmarks.week.command", f"--steps 1 --mib 16 {only}")
    total = found["totals"]["all"]
    assert values(found)["wrong answers or files"] == values(found)["reloads of healthy engines"] == 0
    assert found["checked"] > 2 * total["steps"]
    assert 0 < total["least across"] < total["across"]


def test_the_schedule_of_a_week_has_every_event_and_depends_only_on_its_seed():
    episodes = week.schedule(2000, 1, week.KINDS)
    assert episodes == week.schedule(2000, 1, week.KINDS) != week.schedule(2000, 2, week.KINDS)
    assert {names[0] for _, names in episodes if len(names) == 1} == week.EVENTS.keys()
    assert sum(len(set(names)) == 3 for _, names in episodes) == 6
    assert sum(gap + max((week.EVENTS[name].steps for name in names), default=0) for gap, names in episodes) == 2000


@pytest.mark.slow
def test_metadata_of_deleted_versions_does_not_pile_up(start):
    found = start("benchmarks.scale.command", "--quick")
    assert found["metadata"]["history_growth"] < 1.02


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.slow
def test_the_gil_meter_counts_a_part_of_a_daemons_cpu_time():
    with scratch() as root, LocalFleet(root) as fleet:
        meter.start(head := fleet.add("head", "a", start=False), count_gil=True)
        used = meter.Meter.of(head).read()
    assert 0 < used.gil_s < 1.05 * used.cpu_s


STEP_RUNS = {
    "step,on_read,threads,rates,catch-up,against": (
        f"--no-gil --size-mib 16 --against {ROOT}",
        {"step", "on_read", "threads = 2", "step at 1.00%", "catch-up", "this checkout at 1%"},
    ),
    "gil,sharded,terabyte,trainer,launches,project": (
        "--size-mib 64 --layers 7",
        {"gil", "sharded", "sharded on_read", "terabyte", "launches", "projection"},
    ),
    "disk,large": ("--disk-mib 16 --cycle-steps 2 --large-gib 0.04", {"disk, each_step", "disk, on_demand", "large"}),
    "one-machine,background": ("--disk-mib 16", set(step.CASES)),
}


def test_every_row_of_the_step_benchmark_has_a_run():
    assert sorted(",".join(STEP_RUNS).split(",")) == sorted(step.ROWS)


@pytest.mark.slow
@pytest.mark.real_sync
@pytest.mark.parametrize("rows", STEP_RUNS)
def test_step(run, monkeypatch, rank_server, rows):
    # The GIL meter has a test of its own. Daemons that preload it cannot come from the fork server.
    monkeypatch.setattr(meter, "start", lambda node, **_: node.start())
    monkeypatch.setattr("benchmarks.step.fleet.WARM_UP_STEPS", 0)
    monkeypatch.setattr(step, "MISSED_STEPS", 2)
    monkeypatch.setattr(step, "LAUNCH_PLAN", {"experts": 2})
    monkeypatch.setattr(step, "OTHER_SHARES", (0.01,))
    monkeypatch.setattr(model, "_spread_for", lambda _: 1e-7)
    monkeypatch.setattr(measurement, "LAYER", Moe(1, experts=2, hidden=256, inner=128))
    # The runs of `bench models` and `bench sharded` cover these two measurements.
    monkeypatch.setattr(step.trainer_side, "of_ranks", lambda _: {"plan": 0.0, "columns": 0.0})
    arguments, titles = STEP_RUNS[rows]
    assert titles <= run("benchmarks.step.command", f"--only {rows} --steps 1 {arguments}").keys()


JOIN_SOURCES = {
    "snapshot": {"snapshot": ["a snapshot"]},
    "snapshot-steps": {"snapshot-steps": ["a snapshot"]},
    "neighbor": {"neighbor": ["blocks"]},
    "eight": {"eight": ["blocks"] * 2},
    "100-steps": {"100-steps": ["blocks"]},
    "sharded": {"sharded, first publish": [], "sharded, snapshot": ["a snapshot"], "sharded, neighbor": ["blocks"]},
    "staggered": {"staggered": ["blocks"] * 2},
    "sites": {"sites": ["a snapshot"] * 2},
    "sites-blocks": {"sites-blocks": ["blocks"] * 2},
    "mirror": {"mirror": ["a snapshot"] * 2},
    "rebuilding": {"rebuilding": ["blocks"]},
    "sharded-rebuilding": {"sharded-rebuilding": ["blocks"]},
    "banded-rebuilding": {"banded-rebuilding": ["blocks"]},
    "busy": {"busy, snapshot": ["a snapshot"], "busy, neighbor": ["blocks"], "busy, base": ["a base"]},
    "supplier": {"supplier": []},
    "first-publish": {"first-publish": []},
    "rebuild": {"rebuild, 2 steps": [], "rebuild, 3 steps": []},
}


@pytest.mark.slow
@pytest.mark.real_sync
@pytest.mark.skipif(bool(baseline.missing()), reason=f"needs {baseline.missing()}")
@pytest.mark.parametrize("name", join.CASES)
def test_join(run, monkeypatch, rank_server, name):
    monkeypatch.setattr(meter, "start", lambda node, **_: node.start())
    monkeypatch.setattr(model, "_spread_for", lambda _: 1e-7)
    for constant, value in {"STEPS": 2, "MANY_STEPS": 3, "CROWD": 2, "SEVERAL": 2}.items():
        monkeypatch.setattr(join, constant, value)
    found = run("benchmarks.join.command", f"--only {name} --mib 16")
    assert {title: found[title]["sources"] for title in JOIN_SOURCES[name]} == JOIN_SOURCES[name]
