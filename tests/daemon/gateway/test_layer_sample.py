"""The delta check reloads one layer of each kind, and still finds a fault that only one layer has."""

import asyncio
import contextlib
import functools
import os

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.holders import HOLDERS
from daemon.engines.sharded_model import ModelWorker, layer
from daemon.gateway.plugin_host import PluginHost
from safetensors.torch import load
from support.timing import until

from daemon.gateway import host
from patchswarm.daemon.client import calls
from patchswarm.daemon.client.connection import DaemonAddress
from patchswarm.daemon.engines.checks.layer_sample import LayerKinds, LayerSample
from patchswarm.daemon.engines.placement.module_state import fingerprints
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.plugin_protocol import Reply
from patchswarm.daemon.gateway.update.group_lease import Group
from patchswarm.daemon.ipc.errors import LocalError
from patchswarm.protocol.gossip.turns import ReloadTimes

LAYERS, MIDDLE, LAST = 20, 7, 19


def weights(version, layers=LAYERS):
    random = torch.Generator().manual_seed(0)
    names = ["embed", *(f"layers.{number}.{part}" for number in range(layers) for part in ("up", "down"))]
    tensors = {f"{name}.weight": torch.randn(8, 8, generator=random).bfloat16() for name in names}
    for tensor in tensors.values():
        tensor.view(torch.int16)[::4, 1] += version
    return tensors


class Deep(torch.nn.Module):
    """`process(model, number)` is the post-processing of a layer."""

    def __init__(self, rank, tensors, process=lambda *_: None):
        super().__init__()
        self.rank, self.process, self.embed = rank, process, layer(4, 8)
        blocks = ({"up": layer(4, 8), "down": layer(4, 8)} for _ in range(len(tensors) // 2))
        self.layers = torch.nn.ModuleList(map(torch.nn.ModuleDict, blocks))
        for number, each in enumerate(self.layers):
            each.number, each.prefix, each.window, each.table = number, f"layers.{number}", 128, torch.ones(4, 8)
        self.reload(tensors)

    def load_weights(self, tensors):
        for name, tensor in tensors:
            self.get_parameter(name).copy_(tensor.chunk(2)[self.rank])

    def reload(self, tensors):
        self.load_weights(tensors.items())
        for number in range(len(self.layers)):
            if f"layers.{number}.up.weight" in tensors:
                self.process(self, number)


def closure(model, number):
    copy = model.layers[number].up.weight.clone()
    model.layers[number].up.kernel = lambda: copy


def submodule(model, number):
    model.layers[number].up.kernel = torch.nn.Module()
    model.layers[number].up.kernel.absorbed = model.layers[number].up.weight.t().clone()


def cache(model, number):
    up = model.layers[number].up
    up.kernel = functools.cache(lambda: up.weight.float() + 1)


def unmarked(model, number):
    """Each layer has a table of its own, and only the last one's depends on the weights."""
    model.layers[number].table = number + (number == LAST) * model.layers[number].up.weight.float().abs()


def table(model, number):
    model.layers[number].table = model.layers[number].up.weight.float()


def outside(model, number):
    model.fused = model.layers[number].up.weight.float()


def only(chosen, process):
    return lambda model, number: number == chosen and process(model, number)


def chosen(model, tensors, changed=None):
    mapped = WeightMap(model, tensors)
    mapped.calibrate(tensors)
    return LayerSample(LayerKinds(model, mapped, range(0)), set(changed or tensors))


@pytest.mark.extended
def test_of_sixty_equal_layers_the_last_and_one_other_are_enough():
    sample = chosen(Deep(0, tensors := weights(1, 60), table), tensors)
    assert sample.prefixes == {"", "layers.58", "layers.59"}
    assert sample.sizes() == (5 * 128, 121 * 128)


@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        (False, True),
        (128, 4),
        (1.0, 0.5),
        ("fp8", "fp4"),
        (lambda: 0, lambda: 1),
        ([int], [float]),
        (torch.nn.ReLU(), torch.nn.SiLU()),
        (torch.zeros(2, 3), torch.zeros(3, 2)),
        (torch.zeros(2), torch.ones(2)),
        (functools.partial(print, True), functools.partial(print, False)),
    ],
)
def test_a_layer_that_differs_in_anything_is_a_kind_of_its_own(usual, odd):
    model = Deep(0, tensors := weights(1, 5))
    for each in model.layers:
        each.up.kernel = odd if each.number == 2 else usual
    assert chosen(model, tensors).prefixes == {"", "layers.2", "layers.3", "layers.4"}


@pytest.mark.parametrize("holder", HOLDERS)
def test_a_layer_is_sampled_wherever_it_alone_keeps_a_copy(holder):
    model, constant = Deep(0, tensors := weights(1, 5)), torch.ones(4, 8)
    held = [each.up.weight.float() if each.number == 1 else constant for each in model.layers]
    for each in model.layers:
        each.up.kernel = HOLDERS[holder](held[each.number])
    assert "layers.1" in chosen(model, tensors).prefixes


def test_layers_with_a_placeholder_do_not_stand_for_as_many_that_derive_a_tensor():
    model = Deep(0, tensors := weights(1, 8), lambda model, number: number < 4 and table(model, number))
    assert chosen(model, tensors).prefixes == {"", "layers.3", "layers.6", "layers.7"}


def test_a_missed_refresh_is_found_although_the_step_changes_more_in_the_sampled_layers():
    model = Deep(0, tensors := weights(1, 5), table)
    sample = chosen(model, tensors, tensors.keys() - {"layers.0.down.weight", "layers.1.down.weight"})
    before, single = sample.kinds.checksums()
    after = {key: checksum + (key.module != "layers.1") for key, checksum in before.items()}
    assert sample.exception(before, after, single) == "layers.1.table"


def test_the_sample_has_every_change_that_the_step_makes_to_a_kind_and_always_the_last_layer():
    changed = ["layers.1.up.weight", "layers.2.up.weight", "layers.0.down.weight"]
    sample = chosen(Deep(0, tensors := weights(1, 5)), tensors, changed)
    assert sample.prefixes == {"", "layers.0", "layers.2", "layers.4"}


def test_state_outside_the_layers_takes_them_all():
    assert chosen(Deep(0, tensors := weights(1, 5), only(2, outside)), tensors).tensors == tensors.keys()


def test_a_rank_adds_only_those_layers_of_other_ranks_that_it_holds():
    sample = chosen(Deep(0, tensors := weights(1, 5)), tensors)
    sample.add(["layers.1", "layers.40"])
    assert sample.prefixes == {"", "layers.1", "layers.3", "layers.4"}


def test_a_cache_that_fills_after_the_choice_counts_unless_the_sample_has_it_too():
    sample = chosen(model := Deep(0, tensors := weights(1, 5)), tensors)
    for number, odd in (2, "layers.2.up.kernel.copy"), (4, ""):
        closure(model, number)
        before, single = sample.kinds.checksums()
        assert sample.exception(before, before, single) == odd


@pytest.fixture
def deep(monkeypatch, root, request):
    """A host that rebuilds on demand. Each step compares all that the ranks hold with a fresh start."""
    monkeypatch.setattr(PluginHost, "weights", staticmethod(weights))
    monkeypatch.setenv("XDG_CACHE_HOME", str(root / "cache"))
    fleet = request.getfixturevalue("idle")

    def assert_holds(version):
        for model in (each.model for each in fleet.vllm.workers):
            assert fingerprints(model) == fingerprints(Deep(model.rank, weights(version), model.process))

    async def begin(*process, worker=ModelWorker):
        fleet.vllm.workers = [worker(Deep(rank, weights(9), *process)) for rank in (0, 1)]
        await fleet.start(delta_check=True)
        await fleet.serving(1)

    fleet.assert_holds, fleet.begin = assert_holds, begin
    return fleet


@pytest.mark.extended
async def test_the_first_update_rebuilds_nothing_and_all_ranks_reload_the_same_layers(deep):
    await deep.begin(only(MIDDLE, lambda model, number: setattr(model.layers[number], "window", 128 + model.rank)))
    files, report = deep.slot_files(), await deep.step(2)
    assert (report.checked, report.checked_share, report.files_reason) == (True, 7 / 41, "")
    first, second = (each.reloaded for each in deep.vllm.workers)
    assert (first, len(first), deep.slot_files()) == (second, 7, files)
    assert not (await deep.step(3)).checked
    await deep.start(delta_check=True, full_delta_check=True)
    assert [(await deep.step(version)).checked_share for version in (4, 6)] == [1, 0]


class Forgetful(ModelWorker):
    def refresh(self):
        for number in set(range(LAYERS)) - {MIDDLE}:
            table(self.model, number)

    def reload(self, path, names):
        super().reload(path, names)
        self.refresh()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("process", "worker", "stale"),
    [
        (unmarked, ModelWorker, [f"layers.{LAST}"]),
        (table, Forgetful, [f"layers.{MIDDLE}"]),
        (only(LAST, closure), ModelWorker, [f"layers.{LAST}.up"]),
        (only(0, submodule), ModelWorker, ["layers.0.up.kernel"]),
        (submodule, ModelWorker, sorted(f"layers.{number}.up.kernel" for number in range(LAYERS))),
        (only(MIDDLE, closure), ModelWorker, [f"layers.{MIDDLE}.up"]),
        (only(MIDDLE, table), ModelWorker, [f"layers.{MIDDLE}"]),
        (only(MIDDLE, outside), ModelWorker, [""]),
        (closure, ModelWorker, sorted(f"layers.{number}.up" for number in range(LAYERS))),
    ],
)
async def test_a_stale_tensor_is_never_served_and_a_full_comparison_names_it(deep, process, worker, stale):
    await deep.begin(process, worker=worker)
    first, *_ = [await deep.step(version) for version in (2, 3, 4)]
    assert ("may leave 'layers." in first.reason) == (stale != [""]), "the sample itself finds what a layer holds"
    await deep.gateway.until(lambda status: status.stale_modules == stale)


@pytest.mark.extended
async def test_requests_wait_through_the_rebuild_after_a_failed_sample(deep, monkeypatch):
    @contextlib.asynccontextmanager
    async def holding(*arguments, real=Group.holding):
        await rebuilt.wait()
        async with real(*arguments) as lease:
            yield lease

    await deep.begin(closure)
    rebuilt, shares = asyncio.Event(), []
    monkeypatch.setattr(ReloadTimes, "expected_s", lambda _, share, *__: shares.append(share) or 0)
    monkeypatch.setattr(Group, "holding", holding)
    await deep.publish(2)
    status = await deep.gateway.until(lambda status: status.awaits_files)
    assert (deep.vllm.paused, "new requests are held" in status.holding) == (True, True)
    request = asyncio.create_task(deep.gateway.ask("/v1/completions", {"model": "model", "prompt": "a"}))
    rebuilt.set()
    assert ((await request).status, (await deep.serving(2)).loads) == (200, 2)
    assert shares == [1], "the sample asked for a turn as a full reload does"


@pytest.mark.extended
@pytest.mark.parametrize("warms_up", [False, True])
async def test_a_comparison_of_empty_caches_does_not_count_once_they_have_been_seen_full(deep, warms_up):
    def generate(model):
        up = model.layers[MIDDLE].up
        assert torch.equal(up.kernel(), up.weight.float() + 1)
        return model

    await deep.begin(cache, worker=lambda model: ModelWorker(generate(model) if warms_up else model))
    for version in range(2, 7):
        if version != (2 if warms_up else 3):
            for each in deep.vllm.workers:
                generate(each.model)
        await deep.step(version)
    await deep.gateway.until(lambda status: status.stale_modules == [f"layers.{MIDDLE}.up"])


@pytest.mark.extended
async def test_a_wrong_weight_in_the_sample_is_repaired_and_not_taken_for_a_stale_module(deep):
    await deep.begin()
    worker = deep.vllm.workers[1]
    worker.refresh = worker.model.layers[LAST].up.weight[3, 3].neg_
    assert f"'layers.{LAST}.up.weight' differs" in (await deep.step(2)).reason
    del worker.refresh
    assert ((await deep.step(3)).checked_share, deep.gateway.status.stale_modules) == (1, [])


class Damaging(ModelWorker):
    def reload(self, path, names):
        super().reload(path, names)
        self.model.layers[MIDDLE].up.weight[3, 3] += names is not None


class Skipping(ModelWorker):
    def reload(self, path, names):
        super().reload(path, names and set())


class Failing(ModelWorker):
    def reload(self, path, names):
        assert names is None or self.model.rank
        super().reload(path, names)


class Whole(ModelWorker):
    def reloads_parts(self):
        return False


class Older(ModelWorker):
    def handle(self, message):
        return Reply(error="unknown command") if self.model.rank and '"Sample"' in message else super().handle(message)


@pytest.mark.extended
@pytest.mark.parametrize("worker", [Damaging, Skipping, Failing, Whole, Older])
async def test_an_engine_that_cannot_reload_a_sample_gets_the_full_comparison(deep, worker):
    await deep.begin(worker=worker)
    if not (await deep.step(2)).checked:
        await deep.start(delta_check=True)  # the workers remember the failure too
    await deep.step(3)
    assert [each.checked_share for each in deep.gateway.status.moves if each.checked] == [1]
    assert ((await deep.step(4)).checked, deep.gateway.status.stale_modules) == (False, [])


@pytest.mark.extended
async def test_with_an_older_daemon_the_sample_comes_from_rebuilt_files(deep, monkeypatch):
    monkeypatch.setattr(calls, "excerpt", lambda *_: calls.ApiCall("POST", "/v1/unknown", bytes))
    await deep.begin()
    report = await deep.step(2)
    assert (report.checked_share, "delta check" in report.files_reason) == (5 / 41, True)


async def test_an_excerpt_is_verified_shared_and_refused_with_a_cause(deep, monkeypatch):
    await deep.miss(2)
    service, names = deep.member.node.service, ["embed.weight", "layers.3.up.weight"]
    manifest, ((path, *_, data),) = (await service.sums(host.STREAM, 2)).manifest, deep.slot_files()
    path.chmod(0o644)
    path.write_bytes(data[: -41 * 128] + bytes(41 * 128))

    def fetch(*arguments):
        call = calls.excerpt(host.STREAM, *arguments)
        with DaemonAddress(deep.socket, "").exchange(call.method, call.path, body=call.body, timeout_s=60) as answer:
            return {name: tensor.tolist() for name, tensor in load(answer.read()).items()}

    assert await asyncio.to_thread(fetch, manifest, names) == {name: weights(2)[name].tolist() for name in names}
    opened = functools.partial(service.excerpts.open, host.STREAM, manifest, names)
    async with opened() as one, opened() as other:
        assert (one, os.fstat(one).st_nlink) == (other, 0)
    await until(lambda: not service.excerpts._shared)  # the first call's handler may still share the file
    monkeypatch.setattr(deep.member.node.replicas[host.STREAM].slots, "free_bytes", lambda: 300)
    for *arguments, cause in [
        (manifest, ["head"], "no tensor 'head'"),
        ("00" * 32, names, "no longer announced"),
        (manifest[:10], names, "manifest"),
        (manifest, names, "they need 256"),
    ]:
        with pytest.raises(LocalError, match=cause):
            await asyncio.to_thread(fetch, *arguments)
