"""Publishing from real FSDP2 ranks over gloo, each with its own daemon."""

import json
import re
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from daemon.node.sharded.members import get
from local_fleet import clean_environment, free_port
from support.daemons.trainer_head import tensors_of
from support.released import released_command
from support.timing import MS, PATIENCE_S, wait_until
from support.trainers.hf_models import edit_weights
from workloads.rank_pool import Raised, RankPool

from patchswarm import Publisher
from patchswarm.daemon.client.connection import stream_path
from patchswarm.daemon.ipc.scale_rule import Rule
from patchswarm.daemon.trainer.errors import BadTensorError, LayoutChangedError

transformers = pytest.importorskip("transformers")

from support.ranks import sharded_jobs as jobs  # noqa: E402
from support.trainers import fp8_bases  # noqa: E402
from workloads.quantized_checkpoints import write_like, write_quantized  # noqa: E402

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("rank_server")]


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def is_small(result):
    return 0 < result.patch_bytes < result.full_bytes / 30


def slot_dir(node):
    return Path(node.client.node().slot_dir)


def stored_bytes(node, stream):
    folders = slot_dir(node) / stream, slot_dir(node) / ".shares" / stream
    try:
        return sum(path.stat().st_size for folder in folders for path in folder.rglob("*") if path.is_file())
    except FileNotFoundError:  # being deleted
        return float("inf")


def patches(node, stream):
    return [SimpleNamespace(**each) for each in json.loads(get(node, stream_path(stream, "patches")))["patches"]]


def assert_failed(outcomes, kind, text):
    for each in outcomes:
        assert isinstance(each, Raised), each
        assert kind in each.classes, each.trace
        assert text in each.message, each.trace


@pytest.fixture(scope="module")
def four_ranks(running_cluster):
    with running_cluster.ranks(2, 1, 0, 3) as ranks:  # the head need not have rank 0
        yield ranks


@pytest.fixture
def four(four_ranks):
    yield four_ranks
    four_ranks.run(jobs.forget)


@pytest.fixture(scope="module")
def two(running_cluster):
    with running_cluster.ranks(0, 1) as ranks:
        yield ranks


@pytest.mark.extended
@pytest.mark.slow_after(1)
@pytest.mark.parametrize("kind", ["dense", "moe"])
@pytest.mark.parametrize("world", [2, 4])
def test_each_node_keeps_its_part_and_the_host_gets_what_save_pretrained_writes(cluster, two, four, world, kind):
    ranks, stream = two if world == 2 else four, f"{kind}-{world}"
    ranks.run(jobs.start, stream, kind, shard_bytes=600_000)

    first, second = cluster.step(ranks), cluster.step(ranks, label="two")

    assert (first.version, second.version, second.label) == (1, 2, "two")
    assert is_small(second)
    for node in cluster.trainers[:world]:
        assert 0.85 < stored_bytes(node, stream) * world / second.full_bytes < 1.15
        assert node.client.status(stream).state == "seeding"
        assert not any(
            patch.here for patch in patches(node, stream) if node is not cluster.head or patch.kind != "step"
        )
    with cluster.host.client.lease(stream) as lease:
        model, found = transformers.AutoModelForCausalLM.from_pretrained(lease.path, output_loading_info=True)
    assert not any(found.values())
    assert (model.lm_head.weight is model.model.embed_tokens.weight) == (kind == "dense")
    reached = cluster.trainers[1].client.wait_fleet(stream, 2, hosts="all", until="committed", timeout_s=PATIENCE_S)
    assert reached.total == 5 - world


@pytest.mark.extended
def test_replicas_are_encoded_once_and_an_unchanged_model_costs_nothing(cluster, four):
    four.run(jobs.start, "hybrid", replicas=2)
    result = cluster.step(four)
    assert sum(stored_bytes(node, "hybrid") for node in cluster.trainers) == pytest.approx(result.full_bytes, rel=0.01)

    again = four.run(jobs.publish)[0]
    assert again.patch_bytes == 0
    cluster.check_result(again)


@pytest.mark.extended
def test_other_placements_and_whole_tensors_of_pipeline_and_expert_ranks(cluster, four):
    reference = cluster.folder()
    four.run(jobs.mixed_placements, "placements", reference)
    cluster.check_result(four.run(jobs.publish)[0], reference=reference)


@pytest.mark.extended
def test_fp8_equals_that_of_one_process(cluster, two):
    two.run(jobs.start, "fp8", "moe", engine_settings={"deep_gemm": False})
    result = two.run(jobs.publish, fp8_block=4)[0]
    assert result.engine_settings == '{"binding":true,"settings":{"deep_gemm":false}}'
    Publisher("fp8-alone", client=cluster.head.client).publish_model(jobs.new_model("moe"), dtype="bf16", fp8_block=4)
    with cluster.head.client.lease("fp8-alone") as lease:
        cluster.check_result(result, reference=lease.path)


@pytest.fixture(scope="module")
def alone(running_cluster):
    """The MoE model's base checkpoint, and what one process publishes of it."""
    folders = {kind: running_cluster.folder() for kind in ("base", "bf16", "fp8")}
    jobs.new_model("moe").bfloat16().save_pretrained(folders["base"])
    for kind, block in (("bf16", None), ("fp8", 4)):
        publisher = Publisher(f"alone-{kind}", client=running_cluster.head.client)
        publisher.publish_model(jobs.new_model("moe"), dtype="bf16", fp8_block=block)
        with publisher.client.lease(publisher.stream) as lease:
            shutil.copytree(lease.path, folders[kind])
    return folders


@pytest.mark.extended
@pytest.mark.parametrize("quantized", [False, True], ids=["bf16", "fp8"])
@pytest.mark.parametrize("start", ["start", "start_in_two_dimensions", "start_stages", "start_shards"])
def test_blocking_and_background_publishes_from_any_shards_equal_that_of_one_process(
    cluster, four, alone, start, quantized
):
    stream, reference = f"{start.replace('_', '-')}-{quantized:d}", alone["fp8" if quantized else "bf16"]
    four.run(getattr(jobs, start), stream, *{"start": ["moe"], "start_shards": [alone["base"]]}.get(start, []))

    first = four.run(jobs.publish_async, fp8_block=4 if quantized else None)
    second = four.run(jobs.publish, fp8_block=4 if quantized else None)[0]

    assert first == [first[0]] * 4
    assert (second.version, second.patch_bytes, second.warnings) == (2, 0, [])
    cluster.check_result(second, reference=reference)
    with cluster.host.client.lease(stream) as lease:
        ours, theirs = (json.loads((each / "config.json").read_text()) for each in (lease.path, reference))
    assert ours.get("quantization_config") == theirs.get("quantization_config")
    assert max(stored_bytes(node, stream) for node in cluster.trainers) < 0.3 * second.full_bytes


@pytest.mark.extended
@pytest.mark.parametrize("start", ["start_built", "start_shards"])
def test_shards_beside_an_fp8_base_give_that_base_with_its_partial_blocks(cluster, four, start):
    base, plain = cluster.folder(), cluster.folder()
    fp8_bases.save_fp8_base(base, draft=start == "start_built")
    fp8_bases.deepseek().save_pretrained(plain)
    four.run(getattr(jobs, start), f"kimi-{start[6:]}", base, plain if start == "start_shards" else fp8_bases.deepseek)
    for publish in (jobs.publish_async, jobs.publish):
        result = four.run(publish, dtype="auto", fp8_block=fp8_bases.BLOCK)[0]
        assert result.warnings == []
        cluster.check_result(result, reference=base)


@pytest.mark.slow
@pytest.mark.parametrize("start", ["start_built", "start_shards"])
def test_one_step_of_sharded_weights_becomes_a_stream_in_fp8_and_one_in_nvfp4(cluster, four, start):
    plain, streams = cluster.folder(), {f"{each}-{start[6:]}": cluster.folder() for each in ("hopper", "blackwell")}
    fp8, nvfp4 = streams.values()
    fp8_bases.deepseek().save_pretrained(plain)
    fp8_bases.save_fp8_base(fp8, draft=True, power_of_two=True)
    write_quantized(plain, nvfp4, "nvfp4")
    outgrown = "model.layers.1.self_attn.o_proj.weight_scale_2"
    edit_weights(nvfp4, lambda tensors: {outgrown: tensors[outgrown] / 3})
    four.run(getattr(jobs, start), "unused", plain, plain if start == "start_shards" else fp8_bases.deepseek)

    for version in (1, 2):
        results = four.run(jobs.publish_to_streams, streams)[0]
        assert [each.version for each in results] == [version] * 2
    assert [each.patch_bytes for each in results] == [0, 0]
    assert fp8_bases.DRAFT in "".join(results[0].warnings)
    assert results[1].warnings == []
    cluster.check_result(results[0], reference=fp8)
    alone = Publisher(f"alone-{start[6:]}", client=cluster.head.client)
    alone.publish(plain, quantize_like=nvfp4)
    with alone.client.lease(alone.stream) as lease:
        cluster.check_result(results[1], reference=lease.path)


@pytest.mark.extended
def test_a_restarted_job_finds_its_stream_s_rule_for_scales_without_the_files(cluster, four):
    jobs.torch.manual_seed(0)
    (plain := cluster.folder()).mkdir()
    (plain / "config.json").write_text("{}")
    jobs.save_file({"layers.0.o_proj.weight": jobs.torch.randn(64, 128)}, plain / "model.safetensors")
    served = write_quantized(plain, cluster.folder(), "int4")
    edit_weights(plain, lambda tensors: {name: each + each.flip(0) / 5 for name, each in tensors.items()})

    old = four.run(jobs.restart_with_columns, "old-rule", plain, quantize_like=served, as_released=True)[0]
    cluster.check_result(old, reference=write_like(plain, cluster.folder(), served, Rule.FRESH))
    cluster.head.client.publish(served, stream="new-rule")
    new = four.run(jobs.restart_with_columns, "new-rule", plain, quantize_like=served)[0]
    cluster.check_result(new, reference=write_like(plain, cluster.folder(), served))
    for stream in ("old-rule", "new-rule"):
        assert four.run(jobs.restart_with_columns, stream, plain, quantize_like=served)[0].patch_bytes == 0


@pytest.mark.slow
def test_every_rank_refuses_a_rotated_checkpoint_and_is_warned_of_an_unrelated_one(cluster, four):
    jobs.torch.manual_seed(0)
    (plain := cluster.folder()).mkdir()
    (plain / "config.json").write_text("{}")
    name, turn = "layers.0.o_proj.weight", jobs.torch.linalg.qr(jobs.torch.randn(128, 128)).Q
    jobs.save_file({name: jobs.torch.randn(64, 128)}, plain / "model.safetensors")
    served = write_quantized(plain, cluster.folder(), "nvfp4")
    edit_weights(plain, lambda tensors: {name: tensors[name] @ turn})

    for call in (jobs.restart_with_columns, "rotated", plain), (jobs.publish_async,):
        assert_failed(four.attempt(*call, quantize_like=served), "BadTensorError", "was rotated")
    edit_weights(plain, lambda _: {name: jobs.torch.randn(64, 128)})
    for version, gather in enumerate((False, True), 1):
        for result in four.run(jobs.restart_with_columns, "rotated", plain, quantize_like=served, gather=gather):
            assert (result.version, sum("are unrelated" in each for each in result.warnings)) == (version, 1)
    for result in four.run(jobs.restart_with_columns, "unchecked", plain, quantize_like=served, as_released=True):
        assert "not checked for smoothing or rotation, because a rank runs release 0.4.0" in result.warnings[0]


@pytest.mark.extended
def test_a_sharded_model_with_a_tied_head_gets_the_fp8_configuration_of_one_process(cluster, two):
    two.run(jobs.start, "tied")
    result = two.run(jobs.publish, fp8_block=4)[0]
    Publisher("tied-alone", client=cluster.head.client).publish_model(
        jobs.new_model("dense"), dtype="bf16", fp8_block=4
    )
    with cluster.head.client.lease("tied-alone") as lease:
        cluster.check_result(result, reference=lease.path)
        with cluster.host.client.lease("tied") as ours:
            assert (ours.path / "config.json").read_text() == (lease.path / "config.json").read_text()


def test_one_process_joins_its_shards_and_refuses_too_few(cluster, alone):
    job, tensors = SimpleNamespace(), {}
    for job.rank in range(4):
        jobs.start_shards(job, "unused", alone["base"])
        tensors |= {
            name: tensors.get(name, []) + each if isinstance(each, list) else each for name, each in job.model.items()
        }
    publisher = Publisher("joined", client=cluster.head.client, side_files=alone["base"])
    with pytest.raises(BadTensorError, match="leave a gap"):
        publisher.publish_model(job.model)
    with pytest.raises(BadTensorError, match="fp8_block lacks"):
        publisher.publish_model({name: tensors[name] for name in job.model}, fp8_block=4)
    with pytest.raises(BadTensorError, match="is a Shard"):
        publisher.publish(tensors)
    publisher.publish_model(tensors, fp8_block=4)
    cluster.check_result(publisher.last, reference=alone["fp8"])


@pytest.mark.extended
def test_a_replicated_model_is_published_in_the_background_by_the_rank_on_the_head(cluster, four, alone):
    four.run(jobs.start, "replicas", "moe", sharded=False)
    cluster.check_result(four.run(jobs.publish_async)[0], reference=alone["bf16"])


@pytest.mark.extended
def test_a_framework_that_gathers_by_itself_publishes_from_the_rank_on_the_head(four):
    assert four.run(jobs.publish_on_head, "iterated") == [(2, 1)] * 4


def assert_logged(ranks, result):
    """Rank 0 logs, although it is not on the head."""
    logged = ranks.run(jobs.metrics)[0]
    for name in ("version", "patch_bytes", "changed_fraction"):
        assert logged[f"patchswarm/{name}"] == getattr(result, name)
    assert logged["patchswarm/blocked_seconds"] > 0


@pytest.mark.extended
def test_a_sharded_publish_is_in_the_metrics(four):
    four.run(jobs.start, "measured")
    assert_logged(four, four.run(jobs.publish_async)[2])


@pytest.mark.extended
def test_saved_checkpoints_are_published_on_the_head_as_small_patches_after_a_gathered_start(cluster, four):
    four.run(jobs.start, "saves")
    output = cluster.folder()
    assert [version for version, _ in four.run(jobs.call_back, "on_train_begin", output, 0)] == [1] * 4
    four.run(jobs.train)
    four.run(jobs.save, output / "checkpoint-1")
    versions, results = zip(*four.run(jobs.call_back, "on_save", output, 1), strict=True)
    assert versions == (2,) * 4
    assert not results[0].warnings
    assert is_small(results[2])
    cluster.check_result(results[2], reference=output / "checkpoint-1")
    assert_logged(four, results[2])


@pytest.mark.slow
def test_a_rank_that_dies_in_a_background_exchange_is_named_on_the_others(cluster, alone):
    with cluster.ranks(0, 1, 2, 2) as ranks:  # it has a neighbour, and peers over gloo
        ranks.run(jobs.start_shards, "swapping", alone["base"])
        cluster.check_result(ranks.run(jobs.publish)[0], reference=alone["bf16"])
        outcomes = ranks.attempt(jobs.die_while_swapping, 3)
    assert outcomes.pop(3) == Raised()
    assert_failed(outcomes, "ShardedPublishError", "rank 3 died")
    assert len(cluster.head.client.versions("swapping")) == 1


@pytest.mark.extended
def test_a_background_publish_outlasts_a_restart_that_the_trainer_does_not_wait_for(cluster, two):
    two.run(jobs.start, "patient", retry_s=PATIENCE_S)
    cluster.step(two)
    two.run(jobs.train)
    two.run(jobs.save, reference := cluster.folder())
    cluster.head.kill()
    two.run(jobs.begin_async)
    two.run(jobs.train)
    cluster.head.start()
    result = two.run(jobs.flush)[1]
    assert is_small(result)
    cluster.check_result(result, reference=reference)


@pytest.mark.extended
@pytest.mark.parametrize("fp8_block", [None, 4])
def test_tensors_that_no_rank_holds_come_from_the_base(cluster, two, fp8_block):
    base, stream = cluster.folder(), f"carried-{fp8_block}".lower()
    jobs.new_model("moe").bfloat16().save_pretrained(base)
    edit_weights(base, lambda old: {"mtp.fc.weight": old["lm_head.weight"] + 1})
    two.run(jobs.start, stream, "moe", side_files=base)
    result = two.run(jobs.publish, fp8_block=fp8_block)[0]
    alone = Publisher(f"{stream}-alone", client=cluster.head.client, side_files=base)
    alone.publish_model(jobs.new_model("moe"), fp8_block=fp8_block)
    with cluster.head.client.lease(alone.stream) as lease:
        assert tensors_of(lease.path)["mtp.fc.weight"] == tensors_of(base)["mtp.fc.weight"]
        cluster.check_result(result, reference=lease.path)


@pytest.mark.extended
@pytest.mark.parametrize("nodes", [(0, 0), (0, 0, 1, 1)], ids=["one-node", "two-nodes"])
def test_ranks_may_share_a_daemon(cluster, nodes):
    with cluster.ranks(*nodes) as ranks:
        ranks.run(jobs.start, "one-node" if len(nodes) == 2 else "colocated", "moe")
        cluster.step(ranks)
        result = cluster.step(ranks)
        assert is_small(result)
    # A lone node, and one with keep_replica, hold whole versions.
    cluster.check_result(result, cluster.trainers[nodes[-1]])


@pytest.mark.extended
def test_a_job_with_one_daemon_gathers_and_says_so(cluster, alone):
    with RankPool([cluster.head.home, cluster.folder()]) as ranks:
        ranks.run(jobs.start, "gathered")
        assert re.search(r"daemon.*every trainer node", cluster.step(ranks).warnings[-1])
        ranks.run(jobs.start, "replicated", sharded=False)
        assert not cluster.step(ranks).warnings
        ranks.run(jobs.start_stages, "gathered-stages")
        cluster.check_result(ranks.run(jobs.publish_async, fp8_block=4)[0], reference=alone["fp8"])


@pytest.mark.slow
def test_mistakes_are_explained_on_every_rank(cluster, two):
    two.run(jobs.local_expert_numbers, "mistakes")
    assert_failed(two.attempt(jobs.publish), "BadTensorError", "ranks 0 and 1")
    two.run(jobs.start, "mistakes")
    cluster.step(two)
    two.run(jobs.start, "mistakes", "moe")
    assert_failed(two.attempt(jobs.publish), "LayoutChangedError", "layout_change=True")
    with pytest.raises(LayoutChangedError):
        Publisher("mistakes", client=cluster.head.client).publish_model(jobs.new_model("moe"))
    assert cluster.step(two, layout_change=True, dtype="bfloat16").version == 2
    assert is_small(cluster.step(two, dtype="auto"))
    with cluster.ranks(1, 2) as headless:
        headless.run(jobs.start, "mistakes")
        assert_failed(headless.attempt(jobs.publish), "ShardedPublishError", "is the head")


@pytest.mark.extended
def test_a_change_on_one_rank_is_noticed_while_the_others_reuse_their_plans(cluster, two):
    two.run(jobs.start, "replanned", "moe")
    cluster.step(two)
    cluster.step(two)
    two.run(jobs.hook_state, 1, doubled="model.layers.0.mlp.experts.down_proj")
    cluster.step(two)
    two.run(jobs.hook_state, 1, added="extra")
    for _ in range(2):
        assert_failed(two.attempt(jobs.publish), "LayoutChangedError", "1 new: extra")
    assert two.run(jobs.publish, layout_change=True)[0].version == 4


@pytest.mark.slow
def test_another_world_size_continues_the_stream(cluster, two, four):
    for versions, ranks in zip((2, 4, 6), (two, four, two), strict=True):
        ranks.run(jobs.start, "elastic")
        assert is_small(cluster.step(ranks)) == (versions > 2)
        result = cluster.step(ranks)
        assert is_small(result)
        assert result.version == versions
    assert stored_bytes(cluster.head, "elastic") < 0.55 * result.full_bytes
    assert cluster.head.client.wait_fleet("elastic", 6, hosts="all", until="committed", timeout_s=PATIENCE_S).total == 1


@pytest.mark.slow
def test_ordinary_and_sharded_publishes_alternate(cluster, four):
    base, head = cluster.folder(), cluster.head.client
    four.run(jobs.start, "mixed")
    four.run(jobs.save, base)
    first = head.publish(base, stream="mixed")
    for node in cluster.trainers:
        cluster.check_result(first, node, base)

    assert is_small(cluster.step(four))
    second = cluster.reference
    wait_until(lambda: all(stored_bytes(node, "mixed") < 0.3 * first.full_bytes for node in cluster.trainers))
    assert is_small(cluster.step(four))
    cluster.check_result(rollback := head.rollback("mixed", 2), reference=second)
    assert is_small(rollback)
    ordinary = head.publish(base, stream="mixed")
    cluster.check_result(ordinary, reference=base)
    wait_until(lambda: head.status("mixed").state == "current")
    assert is_small(cluster.step(four))
    assert is_small(cluster.step(four))
    assert not [problem for problem in head.node().problems if "mixed" in problem]

    cluster.head.command("stream", "delete", "mixed", "--yes")
    wait_until(lambda: not any(stored_bytes(node, "mixed") for node in cluster.trainers))


@pytest.mark.extended
def test_a_damaged_share_is_made_again(cluster, four):
    four.run(jobs.start, "damaged")
    cluster.step(four)
    for path in (slot_dir(cluster.trainers[1]) / ".shares" / "damaged").iterdir():
        with path.open("r+b") as file:
            file.write(b"rot")
    shutil.rmtree(slot_dir(cluster.trainers[2]) / ".shares" / "damaged")

    result = cluster.step(four)

    assert is_small(result)
    assert not result.warnings
    assert is_small(cluster.step(four))


@pytest.mark.extended
def test_a_replaced_node_or_lost_chunks_cause_no_snapshot_while_a_host_is_current(cluster, two):
    def snapshots():
        return sorted(patch.version for patch in patches(cluster.head, "replaced") if patch.kind == "full")

    two.run(jobs.start, "replaced")
    cluster.check_result(cluster.step(two), node := cluster.trainers[2])
    with cluster.ranks(0, 2) as ranks:
        ranks.run(jobs.start, "replaced")
        cluster.step(ranks)
        cluster.step(ranks)
        assert snapshots() == [1]

        (node.home / "chunks").rename(cluster.folder())
        wait_until(lambda: "deleted by another process" in node.log.read_text())
        assert is_small(cluster.step(ranks))
        assert snapshots() == [1]

        for host in (cluster.host, cluster.trainers[3]):
            host.stop()
        wait_until(lambda: cluster.connected() == 2)
        ranks.run(jobs.train)
        assert is_small(ranks.run(jobs.publish)[0])
        ranks.run(jobs.publish)
        assert snapshots() == [1, 5]


@pytest.mark.slow
def test_a_host_on_the_released_commit_follows(cluster, four):
    old = cluster.add("old", "elsewhere", start=False)
    (old.home / "config.toml").write_text(
        f'[node]\nsite = "elsewhere"\nlisten = "{old.address}"\nseeds = ["{cluster.head.address}"]\n'
        '[streams]\nfollow = ["released"]\n[storage]\nslot_dir = "slots"\n'
    )
    old.use(released_command())
    old.start()
    four.run(jobs.start, "released", "moe")
    for _ in range(2):
        cluster.check_result(cluster.step(four), old)
    old.command("verify", "--stream", "released")
    old.stop()


@pytest.mark.extended
@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    ("rank", "message"),
    [slow(1, "Hello"), slow(0, "Granted"), slow(1, "Joined"), (1, "Freed"), (1, "Sealed"), (0, "Commit"), (0, "Done")],
)
@pytest.mark.parametrize("world", [2, slow(4)])
def test_a_rank_dies(cluster, world, rank, message):
    stream, committed = f"rank-{world}-{message.lower()}", message == "Done"
    with cluster.ranks(*range(world)) as ranks:
        ranks.run(jobs.start, stream)
        cluster.step(ranks)
        ranks.run(jobs.train)
        outcomes = ranks.attempt(jobs.publish_with_fault, rank, message, timeout_s=30)
    assert outcomes.pop(rank) == Raised()
    if committed:
        assert {each.version for each in outcomes} == {2}
    else:
        assert_failed(outcomes, "ShardedPublishError", f"rank {rank} died")
    assert len(cluster.head.client.versions(stream)) == 1 + committed

    with cluster.ranks(*range(world)) as ranks:
        ranks.run(jobs.start, stream)
        ranks.run(jobs.train)
        ranks.run(jobs.train)
        retry = cluster.step(ranks)
        assert is_small(retry)
    assert retry.version == 2 + committed


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rank", "message"),
    [
        slow(1, "Join"),
        (1, "Filled"),
        slow(1, "Seal"),
        (2, "Commit"),
        slow(1, "Hello"),
        slow(2, "Begin"),
        slow(2, "Filled"),
    ],
)
def test_a_daemon_dies(cluster, four, rank, message):
    stream, node = f"daemon-{rank}-{message.lower()}", cluster.trainers[2 - rank]
    four.run(jobs.start, stream, "moe")
    cluster.step(four)
    four.run(jobs.train)

    assert_failed(
        four.attempt(jobs.publish_with_fault, rank, message, node.pid), "ShardedPublishError", f"rank {rank} "
    )
    node.kill()
    assert_failed(four.attempt(jobs.publish), "ShardedPublishError", f"rank {rank} cannot reach its daemon")
    node.start()

    assert len(cluster.head.client.versions(stream)) == 1
    retry = cluster.step(four)
    assert is_small(retry)
    assert retry.version == 2


@pytest.mark.extended
@pytest.mark.parametrize(("rank", "message"), [(1, "Filled"), slow(2, "Commit")])
def test_retry_s_outlasts_a_restart_even_amid_an_exchange(cluster, four, rank, message):
    reference, node = cluster.folder(), cluster.trainers[2 - rank]
    four.run(jobs.mixed_placements, f"retry-{rank}", reference, retry_s=PATIENCE_S)
    with ThreadPoolExecutor() as pool:
        results = pool.submit(four.run, jobs.publish_with_fault, rank, message, node.pid)
        wait_until(lambda: not node.running)
        node.kill()
        node.start()
    assert [each.version for each in results.result()] == [1] * 4
    cluster.check_result(results.result()[0], reference=reference)


@pytest.mark.slow
def test_a_silent_rank_times_out(cluster):
    with cluster.ranks(0, 1) as ranks:
        ranks.run(jobs.start, "silent")
        cluster.step(ranks)
        outcome, _ = ranks.attempt(jobs.publish_without, 1, timeout_s=500 * MS)
    assert_failed([outcome], "ShardedPublishError", "rank 1 died")
    assert f"within {500 * MS:g} s" in outcome.message


@pytest.mark.slow
@pytest.mark.parametrize("gather", [False, True])
def test_ranks_wait_in_the_exchange_for_a_slow_rank_and_all_name_a_stuck_one(cluster, gather):
    stream, timeout_s = f"slow-{gather}".lower(), 3000 * MS
    with cluster.ranks(0, 0, 1, 1) as ranks:
        ranks.run(jobs.mixed_placements, stream, reference := cluster.folder())
        ranks.run(jobs.publish, gather=gather)
        options = {"timeout_s": timeout_s, "gather": gather}
        results = ranks.run(jobs.publish_with_pauses, 3, [timeout_s / 3] * 12, **options)
        assert [each.version for each in results] == [2] * 4
        cluster.check_result(results[0], reference=reference)

        *others, stuck = ranks.attempt(jobs.publish_with_pauses, 3, [3 * timeout_s], **options)
        assert_failed(others, "ShardedPublishError", "rank 3 died or did not answer")
        assert_failed([stuck], "ShardedPublishError", "died or did not answer")
        assert [each.version for each in ranks.run(jobs.publish, gather=gather)] == [3] * 4


@pytest.mark.slow
def test_a_frozen_daemon_times_out(cluster, four):
    four.run(jobs.start, "frozen")
    cluster.step(four)
    node = cluster.trainers[1]
    outcomes = four.attempt(jobs.publish_with_fault, 1, "Filled", node.pid, signal.SIGSTOP, timeout_s=5000 * MS)
    node.kill()
    node.start()
    assert_failed(outcomes, "ShardedPublishError", f"within {5000 * MS:g} s")
    assert cluster.step(four).version == 2


@pytest.mark.slow
def test_under_torchrun(cluster, tmp_path):
    homes = [str(node.home) for node in cluster.trainers]
    (tmp_path / "train.py").write_text(f"""
import os, sys, types, torch
sys.path.append({str(Path(jobs.__file__).parent)!r})
import sharded_jobs as jobs
torch.distributed.init_process_group("gloo")
job = types.SimpleNamespace(rank=torch.distributed.get_rank(), world=2)
os.environ["PATCHSWARM_HOME"] = {homes!r}[job.rank]
jobs.start(job, "torchrun")
for version in (1, 2):
    jobs.train(job)
    assert job.publisher.publish_model(job.model, dtype="bfloat16") == version
jobs.save(job, "saved")
torch.distributed.destroy_process_group()
""")
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    environment = clean_environment() | {"GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run([*command, f"--master-port={free_port()}", "train.py"], cwd=tmp_path, env=environment, check=True)
    cluster.check_result(cluster.head.client.versions("torchrun")[0], reference=tmp_path / "saved")


@pytest.mark.slow
def test_snapshots_serve_late_joiners_repair_and_the_mirror(running_cluster, four, tmp_path):
    cluster, stream, mirror = running_cluster, "snapshots", {"url": f"file://{tmp_path}"}
    cluster.renew(mirror=mirror)
    four.run(jobs.start, stream, "moe")
    results = [cluster.step(four) for _ in range(4)]
    assert all(map(is_small, results[1:]))
    assert sorted(patch.version for patch in patches(cluster.head, stream) if patch.kind == "full") == [1, 3]
    cluster.host.stop()  # from here on, no peer has a whole copy

    late = cluster.add("late", "far", config={"streams": {"follow": [stream]}, "storage": {"slots": 1}})
    cluster.check_result(results[-1], late)
    assert sorted((each.version, each.kind) for each in patches(late, stream) if each.here) == [
        (3, "full"),
        (4, "step"),
    ]

    for path in (slot_dir(late) / stream).glob("*/model.safetensors"):
        path.chmod(0o600)
        with path.open("r+b") as file:
            file.seek(100_000)
            file.write(b"rot")
    late.client.verify(stream, repair=True)
    cluster.check_result(results[-1], late)
    late.stop()

    def is_mirrored():
        lines = cluster.head.log.read_text().splitlines()
        return any(all(each in line for each in ('"mirrored"', '"snapshots"', '"version":4')) for line in lines)

    wait_until(is_mirrored)
    alone = cluster.add("alone", "far", config={"mirror": mirror, "streams": {"follow": [stream]}}, start=False)
    for node in cluster.trainers:
        node.kill()
    alone.start()
    cluster.check_result(results[-1], alone)
    alone.stop()


@pytest.mark.extended
@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("call", "gather"), [("publish_async", False), ("publish", False), ("publish", True)])
def test_all_ranks_publish_each_format_under_one_number(cluster, two, call, gather):
    stream, options = f"formats-{call}-{gather}", {"gather": True} if gather else {}
    alone = Publisher(f"{stream}-alone", client=cluster.head.client)
    for version, formats in enumerate(("bf16,fp8=4", "fp8=4"), 1):  # the second job drops the stream's own format
        two.run(jobs.start, stream, formats=formats)
        two.run(jobs.train)
        last = two.run(getattr(jobs, call), **options)
        assert [each.version for each in last] == [version] * 2
        two.run(jobs.save, saved := cluster.folder())
        results = two.run(jobs.results)[0]
        if version == 1:
            cluster.check_result(results["bf16"], reference=saved)
        assert results["fp8"].stream == f"{stream}.fp8"
        alone.publish_model(two.run(jobs.whole)[0], dtype="bfloat16", fp8_block=4)
        with alone.client.lease(alone.stream) as lease:
            cluster.check_result(results["fp8"], reference=lease.path)
    assert "drops bf16" in "".join(last[1].warnings)

    outcomes = two.attempt(jobs.publish_with_own_label)
    assert_failed(outcomes, "ShardedPublishError", "may hold different steps")
