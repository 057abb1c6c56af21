"""Relative deltas and verification by sums: the real loader and workers, with deltas from the reference builder."""

import asyncio
import contextlib
import itertools
import weakref
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.rig import Repacking, applied, drifting, flip, pending, two_ranks
from daemon.engines.sharded_model import DraftRank, Model, ModelWorker, checkpoint, layer
from daemon.on_cuda import Experts
from support.engines.pretend_cuda import pretend_cuda
from support.timing import MS

from daemon.engines import repacking
from patchswarm.daemon.engines import relative, worker
from patchswarm.daemon.engines.checks import comparison
from patchswarm.daemon.engines.placement import kernels, table
from patchswarm.daemon.engines.plugin_protocol import Describe, Forget, Reply
from patchswarm.daemon.gateway.drivers.base import EngineAnswerError
from patchswarm.daemon.gateway.update import loader


@pytest.fixture(params=["cpu", "cuda"])
def device(request):
    with pretend_cuda() if request.param == "cuda" else contextlib.nullcontext():
        yield request.param


@pytest.fixture(params=[1, 8], ids=["one thread", "eight threads"])
def threads(request, monkeypatch):
    for module in "client.delta", "engines.relative", "engines.placement.parameter_patcher":
        monkeypatch.setattr(f"patchswarm.daemon.{module}.reader_threads", lambda _: request.param)


@pytest.mark.extended
@pytest.mark.usefixtures("threads")
async def test_shards_casts_and_reloaded_tensors_follow_without_files(rig, device):
    versions = drifting(checkpoint, 4)
    await rig.start(two_ranks(versions, device), versions)
    for version, files in [(1, False), (2, True), (3, False)]:
        assert (await rig.step(files=files)).reload
        for rank, each in enumerate(rig.workers):
            assert each.model.bits() == Model(rank, versions[version]).bits()
            assert each.reloaded == ["decay", "packed"]
        assert await rig.verify() == []
    assert sorted(each.name for each in rig.folder.iterdir()) == ["0", "2"]


def renamed(tensors, old, new):
    return {name.replace(old, new): each for name, each in tensors.items()}


@pytest.mark.extended_after(17)
@pytest.mark.parametrize("layout", repacking.MOVES)
async def test_every_probed_layout_takes_steps_and_finds_a_flipped_bit(rig, device, layout, monkeypatch):
    monkeypatch.setattr(comparison, "STEP_ELEMENTS", 100)
    dtype, convert = repacking.MOVES[layout]
    if layout == "padding cleared":  # its index tensor is on the host
        convert = repacking.on_weight(lambda w: torch.nn.functional.pad(w[..., :13], (0, 3)))
    versions = drifting(lambda seed: repacking.checkpoint(seed, dtype), 2)
    engine = repacking.Engine(lambda layer: convert(layer.to(device)), versions[0])
    await rig.start([Repacking(engine)], versions)
    assert not (await rig.step()).reload
    assert engine.bits() == repacking.Engine(convert, versions[1]).bits()
    assert await rig.verify() == []
    attribute = {"exponents": "scale", "second copy": "extra", "renamed and widened": "packed"}.get(layout, "weight")
    flip(getattr(engine.layers[1], attribute))
    assert [name[:2] for name in await rig.verify()] == ["1."]


class Packed(repacking.Engine):
    """Its weights have the name by which publishers know 4-bit values."""

    def load_weights(self, weights):
        super().load_weights((name.replace("weight_packed", "weight"), each) for name, each in weights)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.int32])
@pytest.mark.parametrize("move", [repacking.scatter_nibbles, lambda w: w.mT.contiguous(), lambda w: w])
async def test_a_4_bit_checkpoint_takes_steps(rig, dtype, move):
    plain = drifting(lambda seed: repacking.checkpoint(seed, dtype), 2)
    engine = Packed(repacking.on_weight(move), plain[0])
    await rig.start([Repacking(engine)], [renamed(each, "weight", "weight_packed") for each in plain])
    await rig.step()
    assert engine.bits() == Packed(repacking.on_weight(move), plain[1]).bits()
    assert await rig.verify() == []
    flip(engine.layers[0].weight, bits=16)
    assert await rig.verify() == ["0.0.0.weight_packed"]


class Parallel(torch.nn.Module):
    """One of four tensor-parallel ranks of a pipeline stage, with two KV heads, a tied head and a redundant expert."""

    def __init__(self, stage, rank, tensors):
        super().__init__()
        self.stage, self.rank = stage, rank
        self.q, self.kv, self.experts = layer(2, 2, 8), layer(2, 4, 8, dtype=torch.float32), layer(3, 8, 8)
        self.embed, self.head = layer(8, 8), layer(2, 8)
        self.load_weights(tensors.items())

    def load_weights(self, weights):
        for name, tensor in weights:
            kind, _, number = name.rpartition(".w")[0].partition(".")
            if kind == "embed":
                self.embed.weight.copy_(tensor)
                self.head.weight.copy_(tensor.chunk(4)[self.rank])
            elif kind == "expert":
                for slot, expert in enumerate([self.rank, self.rank, (self.rank + 1) % 4]):
                    if int(number) == expert:
                        self.experts.weight[slot].copy_(tensor)
            elif kind != "unused" and int(number) // 2 == self.stage:
                part = tensor.chunk(4)[self.rank] if kind == "q" else tensor.chunk(2)[self.rank // 2]
                getattr(self, kind).weight[int(number) % 2].copy_(part)

    bits = Model.bits


def parallel_checkpoint(seed):
    random = torch.Generator().manual_seed(seed)
    names = ["embed.w", "unused.w", *(f"{kind}.{n}.w" for kind in ("q", "kv", "expert") for n in range(4))]
    return {name: torch.randn(8, 8, generator=random).bfloat16() for name in names}


PLACES = [(stage, rank) for stage in (0, 1) for rank in range(4)] + [(0, rank) for rank in range(4)]
"""Two pipeline stages, and a data-parallel replica of the first."""


@pytest.fixture
async def parallel(rig):
    versions = drifting(parallel_checkpoint, 6)
    return await rig.start([ModelWorker(Parallel(*place, versions[0])) for place in PLACES], versions)


def all_bits(rig):
    return [each.model.bits() for each in rig.workers]


@pytest.mark.extended
@pytest.mark.usefixtures("threads")
async def test_the_sums_of_all_ranks_prove_a_delta(parallel):
    await parallel.step()
    assert all_bits(parallel) == [Parallel(*place, parallel.versions[1]).bits() for place in PLACES]
    assert await parallel.verify() == []


FLIPS = [
    (5, "q", "q.*.w"),
    (1, "kv", "kv.*.w"),
    (9, "q", "q.*.w"),
    (2, "head", "embed.w"),
    (3, "experts", "expert.3.w"),
]


@pytest.mark.parametrize(("rank", "module", "named"), FLIPS)
@pytest.mark.usefixtures("threads")
async def test_a_flipped_element_at_a_changed_position_stops_the_delta(parallel, rank, module, named):
    weight = getattr(parallel.workers[rank].model, module).weight
    changed = weight != getattr(Parallel(*PLACES[rank], parallel.versions[1]), module).weight
    flip(weight, int(changed.flatten().nonzero()[0]) * weight.element_size())
    before = all_bits(parallel)
    with pytest.raises(loader.WeightsDifferError, match=named.replace("*", r"\*")):
        await parallel.stage()
    assert all_bits(parallel) == before
    assert not await parallel.loader.holds(applied(0).manifest)


@pytest.mark.parametrize("number", [0, 1])
async def test_a_wrong_shard_stops_a_delta_that_changes_only_one_tensor_of_its_bucket(rig, number):
    old, name = parallel_checkpoint(0), f"q.{number}.w"
    ranks = [Parallel(0, rank, old) for rank in range(4)]
    await rig.start([ModelWorker(each) for each in ranks], [old, old | {name: parallel_checkpoint(1)[name]}])
    assert await rig.stage()
    flip(ranks[1].q.weight[number])
    with pytest.raises(loader.WeightsDifferError, match=r"q\.\*\.w"):
        await rig.stage()


def poll_before_each_command(rig):
    """Return the list that gains the workers' manifests at each poll."""
    seen, call_plugin = [], rig.call_plugin

    async def call(command):
        for each in rig.workers:
            each._thread.submit(int).result()  # so the poll is the first to meet what staging has found
        seen.append({reply.manifest for reply in await call_plugin(Describe())})
        return await call_plugin(command)

    rig.call_plugin = call
    return seen


async def test_polls_between_all_slices_leave_an_update_as_it_is(rig, monkeypatch):
    monkeypatch.setattr(worker, "SLICE_S", MS)
    seen, versions = poll_before_each_command(rig), drifting(checkpoint, 2)
    await rig.start(two_ranks(versions), versions)
    await rig.step()
    assert await rig.verify() == []
    assert [each for each, _ in itertools.groupby(seen)] == [{""}, {applied(0).manifest}, {applied(1).manifest}]


async def test_a_poll_does_not_hide_the_mismatch_that_staging_has_found(rig):
    versions = drifting(checkpoint, 2)
    await rig.start(two_ranks(versions), versions)
    rig.workers[1]._relative.kept.parameters["kept copy as torch.float32"].neg_()
    seen = poll_before_each_command(rig)
    with pytest.raises(loader.WeightsDifferError, match="decay"):
        await rig.stage()
    assert "" in seen[-1]


@pytest.mark.parametrize(("rank", "module", "named"), FLIPS)
async def test_verification_finds_a_flipped_element_on_any_rank(parallel, rank, module, named):
    flip(getattr(parallel.workers[rank].model, module).weight, 4)
    assert await parallel.verify() == [named]
    assert parallel.loader.profile.relative_problem


async def test_a_mismatch_is_reported_although_the_workers_cannot_be_told(parallel, monkeypatch):
    async def call(command, call_plugin=parallel.call_plugin):
        if isinstance(command, Forget):
            raise EngineAnswerError("no worker replied")
        return await call_plugin(command)

    monkeypatch.setattr(parallel, "call_plugin", call)
    parallel.workers[5].model.q.weight.data.neg_()
    with pytest.raises(loader.WeightsDifferError):
        await parallel.stage()


@pytest.mark.parametrize("ranks", [(0,), (1,), (0, 1)])
async def test_a_mismatch_is_reported_although_the_delta_needs_the_files(rig, monkeypatch, ranks):
    monkeypatch.setattr(ModelWorker, "reloads_parts", lambda _: False)
    versions = drifting(checkpoint)
    await rig.start(two_ranks(versions), versions)
    for rank in ranks:
        rig.workers[rank]._relative.kept.parameters["kept copy as torch.float32"].neg_()
    with pytest.raises(loader.WeightsDifferError):
        await rig.stage()


@pytest.mark.extended
async def test_a_wrong_shard_is_reported_although_the_delta_needs_the_files(parallel, monkeypatch):
    monkeypatch.setattr(worker.Worker, "_reload_problem", lambda *_: "a module is too large to keep")
    assert await parallel.stage() is None
    assert parallel.files_reason == "a module is too large to keep"
    parallel.workers[5].model.q.weight.data.neg_()
    with pytest.raises(loader.WeightsDifferError):
        await parallel.stage()


@pytest.mark.usefixtures("threads")
async def test_one_lost_write_among_thousands_keeps_the_label(rig, monkeypatch):
    def exchange(span, width, indices, values, out, exchange=kernels.exchange):
        exchange(span, width, indices[:-1], values, 0)
        exchange(span, width, indices, 0, out)

    class Whole(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.only = layer(64, 64)

        def load_weights(self, weights):
            for _, tensor in weights:
                self.only.weight.copy_(tensor)

        def reload(self, tensors):
            self.load_weights(tensors.items())

    first = torch.randn(64, 64, generator=torch.Generator().manual_seed(0)).bfloat16()
    versions, model = [{"w": first}, {"w": 2 * first}], Whole()
    model.reload(versions[0])
    await rig.start([ModelWorker(model)], versions)
    monkeypatch.setattr(kernels, "exchange", exchange)
    with pytest.raises(EngineAnswerError, match="'w'"):
        await rig.step()
    assert rig.label is None
    assert not await rig.loader.holds(applied(1).manifest)


async def test_polls_do_not_slow_down_while_the_workers_read(rig, monkeypatch):
    monkeypatch.setattr(table, "BATCH", 1)
    monkeypatch.setattr(relative, "READ_S", 0)
    versions = drifting(checkpoint)
    await rig.start(two_ranks(versions), versions)
    reads, rests, clock = [], [], itertools.count(step=1e-3)

    async def sleep(seconds):
        rests.append(seconds)
        for each in rig.workers:
            await asyncio.wrap_future(each._staging[1])

    rig.edit = lambda replies: reads.append(any(each.reading for each in replies)) or replies
    monkeypatch.setattr(loader, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(loader, "time", SimpleNamespace(monotonic=clock.__next__))
    assert await rig.stage()
    assert sum(reads) > 1
    assert {rest for rest, read in zip(rests, reads, strict=False) if read} == {loader._POLL_S}


async def test_a_delta_that_comes_twice_is_refused(parallel):
    first, second = parallel.versions[:2]
    await parallel.step()
    parallel.versions[1:3] = first, second
    before = all_bits(parallel)
    with pytest.raises(loader.WeightsDifferError):
        await parallel.stage()
    assert all_bits(parallel) == before


@pytest.mark.parametrize("missing", [[6], [4, 5, 6, 7], [8]])
async def test_a_missing_rank_is_a_reason_to_use_files(parallel, missing):
    parallel.edit = lambda replies: [each for rank, each in enumerate(replies) if rank not in missing]
    assert await parallel.stage() is None
    assert "instead of 12" in parallel.files_reason


async def test_ranks_that_do_not_cover_a_tensor_prove_nothing(rig):
    versions = drifting(checkpoint)
    await rig.start(two_ranks(versions)[:1], versions)
    with pytest.raises(EngineAnswerError, match="do not add up"):
        await rig.verify()
    assert await rig.stage() is None
    assert "do not add up" in rig.files_reason


@pytest.mark.parametrize("meanwhile", [False, True])
async def test_a_pass_stays_valid_while_deltas_arrive_between_its_slices(rig, monkeypatch, meanwhile):
    for module, name, value in [(comparison, "STEP_ELEMENTS", 100), (comparison, "SLICE_S", 0), (table, "BATCH", 1)]:
        monkeypatch.setattr(module, name, value)
    versions = drifting(checkpoint) * 20
    await rig.start(two_ranks(versions), versions)
    while not all(each.elements for each in await rig.slice("pass")):
        pass
    while pending(replies := await rig.slice("pass")):
        plan = await rig.stage()
        if meanwhile and rig.version % 2:
            await rig.slice("pass")
        await rig.loader.apply_delta(rig.no_files(), plan)
        rig.version += 1
    assert rig.version > 3
    assert [(each.mismatched, each.compared) for each in replies] == [((), each.elements) for each in replies]


@pytest.mark.parametrize("where", ["copy", "engine"])
async def test_verification_finds_a_flipped_element_of_a_kept_tensor(rig, where):
    versions = drifting(checkpoint)
    await rig.start(two_ranks(versions), versions)
    await rig.step()
    if where == "copy":
        flip(rig.workers[1]._relative.kept.parameters["kept copy as torch.float32"])
    else:
        flip(rig.workers[1].model.qkv.weight, -2)
    assert await rig.verify() == ["kv"]


async def test_a_kept_tensor_gets_all_of_its_changes_when_they_span_three_batches(rig, monkeypatch):
    class Casting(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.only = layer(3, kernels.BLOCK)

        def load_weights(self, weights):
            for _, tensor in weights:
                self.only.weight.copy_(tensor)

    monkeypatch.setattr(table, "BATCH", 1)
    first, model = torch.randn(3, kernels.BLOCK, generator=torch.Generator().manual_seed(0)), Casting()
    model.load_weights([("w", first)])
    await rig.start([ModelWorker(model)], [{"w": first}, {"w": 2 * first}])
    assert rig.workers[0]._relative.kept_names == {"w"}
    await rig.step()
    assert torch.equal(model.only.weight, (2 * first).bfloat16())


@pytest.mark.extended
async def test_transfers_do_not_follow_the_number_of_tensors(rig):
    class Whole(Experts):
        def load_weights(self, weights):
            for name, tensor in weights:
                self[int(name)].weight.copy_(tensor)

    async def transfers(count):
        versions = drifting(lambda _: {str(n): torch.randn(4, 4).bfloat16() for n in range(count)}, 2)
        model = Whole(count)
        model.reload(versions[0])
        rig.folder, rig.version = rig.folder / f"{count} tensors", 0
        rig.folder.mkdir()
        await rig.start([ModelWorker(model.cuda())], versions)
        with cuda.counting() as traffic:
            await rig.step()
            assert await rig.verify() == []
        return traffic.transfers

    with pretend_cuda() as cuda:
        assert await transfers(3) == await transfers(200)


async def test_a_draft_takes_steps_with_its_target(rig):
    versions = drifting(lambda seed: checkpoint(seed) | {"mtp": checkpoint(seed + 1)["packed"]})
    workers = [DraftRank(rank, "/base", "mtp") for rank in (0, 1)]
    for each in workers:
        each.model.reload(versions[0])
        each.draft.load_weights(versions[0].items())
    await rig.start(workers, versions)
    await rig.step()
    assert all(torch.equal(each.draft.own.weight, versions[1]["mtp"]) for each in workers)
    assert await rig.verify() == []
    flip(workers[1].draft.own.weight)
    assert await rig.verify() == ["mtp"]


async def test_a_scale_that_is_no_longer_a_power_of_two_needs_the_files(rig):
    versions = [repacking.checkpoint(seed, repacking.FP8, rounded=not seed) for seed in (0, 1)]
    await rig.start([Repacking(repacking.Engine(repacking.pack_exponents, versions[0]))], versions)
    assert await rig.stage() is None
    assert "no longer powers of two" in rig.files_reason


async def test_the_delta_check_uses_files_and_leaves_the_kept_copy_current(rig):
    rig.loader = loader.Loader(rig, socket="unused")
    versions = drifting(checkpoint)
    await rig.start(two_ranks(versions), versions)
    assert await rig.stage() is None
    assert "delta check" in rig.files_reason
    assert (await rig.step(files=True)).check
    await rig.step()
    assert all_bits(rig) == [Model(rank, versions[2]).bits() for rank in (0, 1)]


async def test_workers_keep_copies_only_for_a_host_that_rebuilds_on_demand(rig):
    rig.on_demand = False
    versions = drifting(checkpoint, 4)
    await rig.start(two_ranks(versions), versions)
    assert "not prepared" in rig.loader.profile.relative_problem
    rig.on_demand = True
    await rig.step(files=True)
    await rig.step()
    kept = weakref.ref(rig.workers[0]._relative.kept)
    rig.on_demand = False
    await rig.step(files=True)
    assert not any(each.relative for each in await rig.call_plugin(Describe()))
    assert kept() is None


async def test_too_large_a_kept_copy_is_a_reason_to_use_files(rig, monkeypatch):
    monkeypatch.setattr(relative, "SMALL_KEPT_BYTES", 0)
    versions = drifting(checkpoint)
    await rig.start(two_ranks(versions), versions)
    assert "cannot be read back" in rig.loader.profile.relative_problem
    await rig.step(files=True)
    assert await rig.stage() is None


async def test_a_module_that_is_too_large_to_keep_needs_the_files_only_for_its_reload(rig, monkeypatch):
    def square_scales(module):
        module.scale.data = module.scale.data.square()

    monkeypatch.setattr(relative, "SMALL_KEPT_BYTES", 1000)
    versions = drifting(repacking.checkpoint)
    versions[1] |= {name: each for name, each in versions[0].items() if name.endswith("scale")}
    engine = repacking.Engine(square_scales, versions[0])
    await rig.start([Repacking(engine)], versions)
    assert not (await rig.step()).reload
    assert engine.bits() == repacking.Engine(square_scales, versions[1]).bits()
    assert await rig.verify() == []
    assert await rig.stage() is None
    assert "too large to keep" in rig.files_reason


async def test_an_older_plugin_is_never_asked_for_steps(rig):
    rig.edit = lambda replies: [Reply(manifest=each.manifest, pending=each.pending) for each in replies]
    versions = drifting(checkpoint)
    await rig.start(two_ranks(versions), versions)
    assert await rig.stage() is None
    assert "too old" in rig.files_reason
    assert rig.workers[0]._staging is None
