"""slime's and miles's post-write hook: hook(args, version_dir, rollout_engines), on every rank after all have written.

And the engine's pre-read hook: hook(source_dir, target_version), before /pull_weights reads.
"""

import asyncio
import re
import sys
import threading
from argparse import Namespace
from functools import partial
from unittest.mock import Mock

import pytest
from daemon.single import head_of, member_of
from support.checkpoints import files_of, model, stepped, write
from support.timing import takes
from support.trainers.slime_fleet import Host, Trainer

from patchswarm import Client
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations import slime, slime_log
from patchswarm.daemon.ipc.engine_settings import Declaration
from patchswarm.daemon.ipc.errors import BarrierTimeoutError, VersionNotReadyError
from patchswarm.daemon.trainer import metrics
from patchswarm.daemon.trainer.errors import StagingError
from patchswarm.daemon.trainer.slime.exporter import Exporter, Options
from patchswarm.storage.errors import NoSpaceError


@pytest.fixture(params=["slime", "miles"])
def hook(load, request):
    return load(f"patchswarm.daemon.integrations.{request.param}.publish_weights")


@pytest.fixture
def run(tmp_path, random):
    """What slime hands to the hook in the course of a run, and the checkpoints that it stands for."""

    class Run:
        tensors = model(layers=1, width=32)
        base = write(tmp_path / "hf", tensors)
        args = Namespace(hf_checkpoint=str(base), update_weight_disk_dir=str(tmp_path / "deltas"))
        trainer = Trainer(tmp_path / "deltas", {name: each.data.tobytes() for name, each in tensors.items()})
        truth = base

        def step(self):
            self.tensors = stepped(self.tensors, random)
            delta = self.trainer.publish({name: each.data.tobytes() for name, each in self.tensors.items()})
            self.truth = write(tmp_path / f"truth-{self.trainer.version}", self.tensors)
            return str(delta)

    (tmp_path / "deltas").mkdir()
    return Run()


def test_a_delta_run_from_its_baseline_on(hook, head, run):
    engines = [object()]
    assert hook(run.args, run.args.update_weight_disk_dir, engines) == 1
    assert head.labels() == ["weight_v000000"]
    assert files_of(head.path()) == files_of(run.base)
    for number in (1, 2, 3):
        assert hook(run.args, run.step(), engines) == number + 1
        assert files_of(head.path()) == files_of(run.truth)
    assert head.labels()[-1] == "weight_v000003"


def test_a_run_that_begins_anew_publishes_its_base_again(hook, head, run, tmp_path):
    hook(run.args, run.args.update_weight_disk_dir, [])
    hook(run.args, run.step(), [])
    (tmp_path / "emptied").mkdir()
    hook(run.args, str(tmp_path / "emptied"), [])
    assert head.labels() == ["weight_v000000", "weight_v000001", "weight_v000000"]
    assert files_of(head.path()) == files_of(run.base)


@pytest.fixture
def actor(monkeypatch):
    """The framework's actor module, with the timer and the two functions that log a step."""
    timer = Namespace(start=lambda _: None, end=lambda _: None, start_time={"update_weights": 0})
    module = Namespace(Timer=lambda: timer, log_rollout_data=lambda *_: None, process_rollout_data=lambda *_: {})
    module.log_perf_data = lambda *_, extra_metrics: extra_metrics
    monkeypatch.setitem(sys.modules, "slime.backends.megatron_utils.actor", module)
    return module


@pytest.mark.parametrize("choice", ["", "1"])
def test_each_version_declares_the_trainers_engine_flags(hook, head, run, actor, caplog, monkeypatch, choice):
    monkeypatch.setenv("PATCHSWARM_ENGINE_SETTINGS", choice)
    flags = {"dtype": "auto", "context_length": None, "enable_deterministic_inference": False, "quantization": "fp8"}
    vars(run.args).update({f"sglang_{name}": value for name, value in flags.items()}, fp16=True)
    hook(run.args, run.args.update_weight_disk_dir, [])
    hook(run.args, run.step(), [])
    (declared,) = {Declaration.decode(each.engine_settings) for each in head.requests}
    assert declared.settings.given() == {
        "logprobs_mode": "processed_logprobs",
        "dtype": "float16",
        "deterministic": False,
    }
    assert declared.binding == bool(choice)
    assert declared.settings.contradicted_by({"deterministic": True}), (
        "without seeds, a prompt's samples would be equal"
    )
    assert [each.rpartition(": ")[2] for each in caplog.messages] == ["quantization"]


@pytest.mark.parametrize("form", ["slime", "miles", "older miles"])
def test_the_rank_that_logs_gets_the_metrics_of_rank_zero(head, run, actor, load, monkeypatch, form):
    hook, clock, store = load("patchswarm.integrations.slime.publish_weights"), Namespace(now=0), {}
    monkeypatch.setattr(metrics, "time", Namespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(slime_log, "world_size", lambda: 2)
    monkeypatch.setattr(
        slime_log, "_store", lambda: Namespace(set=store.__setitem__, get=store.get, check=lambda _: store)
    )
    last_stage, timer = Namespace(**vars(actor)), actor.Timer()
    hook(run.args, run.args.update_weight_disk_dir, [])
    timer.end("update_weights")
    clock.now += 100
    timer.start("update_weights")
    clock.now += 2  # the gather
    hook(run.args, run.step(), [])
    clock.now += 3  # the calls to the engines
    timer.end("update_weights")
    versions = [["0", "1"], ["1"], []]
    if form == "slime":
        manager = Namespace(_convert_samples_to_train_data=list, _split_train_data_by_dp=lambda _: [Namespace()])
        slime_log._label_batches(manager)
        batch = manager._convert_samples_to_train_data([Namespace(weight_versions=each) for each in versions])
        data = actor.process_rollout_data(run.args, manager._split_train_data_by_dp(batch), 0, 1)
    else:
        spans = [[[{"version": each}] for each in sample] for sample in versions]
        data = {"weight_versions": spans if form == "miles" else versions}
    actor.log_rollout_data(5, run.args, data)
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setitem(sys.modules, "slime.backends.megatron_utils.actor", last_stage)
    hook(run.args, "", [])
    logged = last_stage.log_perf_data(5, run.args, extra_metrics={"perf/own": 1})
    expected = {"version": 2, "publish_seconds": 2, "wait_seconds": 3, "samples": 2, "sample_lag_mean": 0.5}
    assert logged.items() >= {("perf/own", 1), *((f"patchswarm/{name}", each) for name, each in expected.items())}
    assert last_stage.log_perf_data(6, run.args, extra_metrics={}) == {}


@pytest.mark.parametrize("use_tis", [False, True])
def test_the_log_has_each_formats_share_and_all_ranks_differences(hook, head, run, actor, monkeypatch, caplog, use_tis):
    store, last_stages, run.args.use_tis = {}, [Namespace(**vars(actor)) for _ in range(2)], use_tis
    monkeypatch.setattr(slime_log, "world_size", lambda: 3)
    shared = Namespace(set=store.__setitem__, get=store.get, check=lambda keys: keys[0] in store)
    monkeypatch.setattr(slime_log, "_store", lambda: shared)
    manager = Namespace(_convert_samples_to_train_data=list, _split_train_data_by_dp=lambda _: [Namespace(), None])
    slime_log._label_batches(manager)
    manager._convert_samples_to_train_data([Namespace(weight_format=name) for name in ("fp8", "bf16", "fp8", "fp8")])
    boxes = manager._split_train_data_by_dp(None)
    sampled = {"rollout_log_probs": [[0, 0], [0]], "loss_masks": [[1, 0], [1]]}
    batches = [
        {"partition": [1, 2], **sampled},
        {"partition": [1, 2], "log_probs": [[-1, -9], [-2]], **sampled},
        {"partition": [3, 0], "log_probs": [[-3, -9], [-7]], **sampled},
    ]
    for rank, (module, batch) in enumerate(zip([actor, *last_stages], batches, strict=True)):
        monkeypatch.setenv("RANK", str(rank))
        monkeypatch.setitem(sys.modules, "slime.backends.megatron_utils.actor", module)
        hook(run.args, run.args.update_weight_disk_dir, [])
        module.process_rollout_data(run.args, boxes, rank // 2, 2)
        module.log_rollout_data(5, run.args, batch)
    logged = last_stages[0].log_perf_data(5, run.args, extra_metrics={})
    expected = {"fp8/share": 0.75, "bf16/share": 0.25, "fp8/logprob_diff": 4, "bf16/logprob_diff": 1}
    assert logged.items() >= {(f"patchswarm/format/{name}", each) for name, each in expected.items()}
    assert caplog.text.count("pass --use-tis") == (not use_tis)
    run.args.custom_convert_samples_to_train_data_path = "one.row_for_each_turn"
    last_stages[1].log_rollout_data(6, run.args, batches[2] | {"partition": [8, 9]})
    assert last_stages[0].log_perf_data(6, run.args, extra_metrics={}) == {}


@pytest.mark.parametrize("entry", [str, Namespace])
def test_miles_labels_a_sample_by_its_calls_and_logs_the_shares(load, monkeypatch, caplog, entry):
    class Sample:
        def __init__(self, *formats):
            self.weight_versions = []
            for name in formats:
                self.update_from_meta_info(None, {"weight_format": name})

        def update_from_meta_info(self, _args, _meta_info):
            self.weight_versions.append(entry())

    executor = Namespace(log_rollout_data=lambda _step, _args, _samples, extra, _time: extra)
    monkeypatch.setitem(sys.modules, "miles.utils.types", Namespace(Sample=Sample))
    executor.__name__, args = "miles.ray.rollout.rollout_manager", Namespace(sglang_router_ip=None)
    # Ray's copy of the actor class has globals that belong to no module.
    eval("hook(args, repr)", vars(executor), {"hook": load("patchswarm.integrations.miles.data_source"), "args": args})
    assert executor.log_rollout_data(0, args, [Sample(None)], None, 1) is None
    samples = [Sample("fp8", "fp8"), Sample("fp8", "bf16")]
    samples[0].weight_versions.insert(0, Namespace(spans=[]))  # aborted before it began
    assert [(each.weight_format, each.device_kind) for each in samples] == [("fp8", None), ("bf16+fp8", None)]
    samples[0].weight_format = "mine"
    assert samples[0].weight_format == "mine"
    logged = executor.log_rollout_data(1, args, samples, {"own": 1}, 1)
    assert (logged["own"], logged["patchswarm/format/_mixed/share"], caplog.text.count("--use-tis")) == (1, 0.5, 1)


@pytest.mark.parametrize(
    ("saved", "base", "warnings"), [("7", "hf", 1), ("7", "hf-6", 1), ("7", "hf-7", 0), ("release", "hf", 0)]
)
def test_a_resume_from_another_base_gets_a_warning(hook, head, run, caplog, tmp_path, saved, base, warnings):
    (tmp_path / "latest_checkpointed_iteration.txt").write_text(saved)
    vars(run.args).update(finetune=False, load=str(tmp_path), save_hf=f"{tmp_path}/hf-{{rollout_id}}")
    run.args.hf_checkpoint = str(run.base.rename(tmp_path / base))
    hook(run.args, run.args.update_weight_disk_dir, [])
    assert caplog.text.count("resumes after rollout 7") == len(caplog.messages) == warnings


def test_a_base_that_the_hosts_have_is_registered(hook, head, run, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_REGISTER_BASE", "1")
    hook(run.args, run.args.update_weight_disk_dir, [])
    assert head.requests[0].base
    hook(run.args, run.step(), [])
    assert not head.requests[1].base


def test_full_folders_are_published_as_they_are(hook, head, run, tmp_path):
    folder = write(tmp_path / "weight_v000005", run.tensors)
    hook(run.args, str(folder), [])
    assert head.labels() == ["weight_v000005"]
    assert files_of(head.path()) == files_of(folder)


def test_a_full_folder_needs_no_arguments(hook, head, run, tmp_path):
    assert hook(None, str(write(tmp_path / "weight_v000005", run.tensors)), []) == 1


def test_each_call_publishes_to_the_stream_that_its_arguments_name(hook, head, run, actor, monkeypatch):
    streams = []
    monkeypatch.setattr(slime, "_latest_number", lambda _: None)
    monkeypatch.setattr(slime.Publisher, "publish", lambda self, *_, **__: streams.append(self.stream))
    for name in ("qwen", "teacher", "qwen"):
        hook(Namespace(patchswarm_stream=name), str(run.base), [])
    assert streams == ["qwen", "teacher", "qwen"]


def test_a_new_updater_in_the_same_process_announces_its_restart(head, run, monkeypatch):
    made, announced = [], []
    monkeypatch.setattr(slime, "install", lambda _framework, _args, publish: made.append(publish))
    monkeypatch.setattr(slime, "_announce_restart", lambda _, version: announced.append(version))
    monkeypatch.setattr(slime.Publisher, "publish_model", slime.Publisher.publish)
    slime.publish_from_shards(run.args)
    for number in (1, 2, 1, 2):
        made[0](run.base, number)
    assert announced == [3]


def test_a_restart_warns_once_of_a_host_that_differs(head, run, monkeypatch, caplog):
    gateway = Namespace(settings="differs", settings_note="--dtype", restarting=False)
    hosts = [Namespace(name="a", role="rollout", online=True, gateways=[gateway], problem="", failure="")]
    vars(hosts[0]).update(dropped=False, format="")
    monkeypatch.setattr(Client, "fleet", lambda *_: Namespace(hosts=hosts))
    monkeypatch.setattr(Client, "wait_fleet", lambda *_, **__: Namespace(stragglers=[]))
    publisher = slime._publisher(run.args)
    slime._announce_restart(slime.settings_of(run.args), 1)
    publisher.fleet()
    assert caplog.text.count("whose engine settings differ") == 1


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_restart_goes_on_without_a_full_host_whose_old_folders_no_longer_count(root, monkeypatch, caplog):
    async with head_of(root) as head, member_of(head, root, "a") as a, member_of(head, root, "b") as full:
        await head.publish("qwen", write(root / "old", model(layers=1, width=32)), label="weight_v000001")
        for node in a, full:
            await node.settled("qwen", 1)

        def export():
            with Exporter(Client(full.config.local.socket), "qwen", root / "deltas", Options()) as exporter:
                exporter.step(0)
            slime.wait_for_weights(str(root / "deltas"), 1)

        await asyncio.to_thread(export)
        monkeypatch.setattr(full.driver.peers.chunk_io._store, "put", Mock(side_effect=NoSpaceError("No space left")))
        await head.publish("qwen", write(root / "new", model(layers=2, width=32)), label="weight_v000001")
        monkeypatch.setenv("PATCHSWARM_SOCKET", str(head.config.local.socket))
        restart = partial(slime._announce_restart, slime.settings_of(Namespace(patchswarm_stream="qwen")), 2)
        with takes(16, 17):
            await asyncio.to_thread(restart)
        assert re.search(r"1 of 2 hosts that have version 2, and without .*No space left", caplog.text)

        monkeypatch.setenv("PATCHSWARM_WAIT_S", "1")  # too short to be sure that every host has heard of the version
        with pytest.raises(BarrierTimeoutError):
            await asyncio.to_thread(restart)
        with pytest.raises(VersionNotReadyError, match="from an earlier run"):
            await asyncio.to_thread(slime.wait_for_weights, str(root / "deltas"), 1)


def test_an_adapter_folder_is_published_under_its_name(hook, head, run, tmp_path, random):
    folder = write(tmp_path / "adapter_v3", model(layers=1, width=16), side={"adapter_config.json": b'{"r": 8}'})
    hook(run.args, str(folder), [])
    assert head.labels() == ["adapter_v3"]
    assert "adapter_config.json" in head.files()


def test_only_the_first_rank_publishes(hook, head, run, monkeypatch):
    monkeypatch.setenv("RANK", "3")
    assert hook(run.args, run.args.update_weight_disk_dir, []) is None
    assert head.labels() == []


def test_the_trainers_arguments_come_before_the_environment(hook, head, run, monkeypatch, tmp_path):
    monkeypatch.setenv("PATCHSWARM_STREAM", "another")
    monkeypatch.setenv("PATCHSWARM_STAGING", "/proc/nowhere")
    run.args.patchswarm_stream = "qwen"
    hook(run.args, run.args.update_weight_disk_dir, [])
    delta = run.step()
    with pytest.raises(StagingError):
        hook(run.args, delta, [])
    run.args.patchswarm_staging = str(tmp_path / "own")
    assert hook(run.args, delta, []) == 2
    assert (tmp_path / "own").is_dir()


def test_without_a_stream_it_says_what_to_set(hook, head, run, monkeypatch):
    monkeypatch.delenv("PATCHSWARM_STREAM")
    with pytest.raises(BadInputError, match="PATCHSWARM_STREAM"):
        hook(run.args, run.args.update_weight_disk_dir, [])


@pytest.mark.parametrize("framework", ["slime", "miles"])
def test_engines_wait_for_what_their_host_still_writes(load, head, run, tmp_path, framework):
    """The whole way: the trainer's hook, the follower on the host, the engine's pre-read hook, and its pull."""
    publish = load(f"patchswarm.daemon.integrations.{framework}.publish_weights")
    wait = load(f"patchswarm.daemon.integrations.{framework}.wait_for_weights")
    source = tmp_path / "host" / "deltas"
    host = Host(tmp_path / "host" / "checkpoint", run.base)
    publish(run.args, run.args.update_weight_disk_dir, [])
    with Exporter(head.client, "qwen", source, Options()) as follower:
        follower.step(0)
        publish(run.args, run.step(), [])
        writing = threading.Thread(target=follower.step, args=(30,))
        writing.start()
        wait(str(source), 1)  # hook(source_dir: str, target_version: int)
        host.pull(source, 1)
        writing.join()
    assert files_of(host.folder) == files_of(run.truth)


def test_waiting_ends_with_a_word_on_what_to_look_at(load, tmp_path, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_WAIT_S", "0.01")
    wait = load("patchswarm.daemon.integrations.slime.wait_for_weights")
    with pytest.raises(VersionNotReadyError, match=r"weight_v000007.*write-deltas"):
        wait(str(tmp_path), 7)
