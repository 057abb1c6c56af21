"""Fingerprints see every change of every held tensor, and moved tensors get their addresses back."""

import weakref
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from daemon.engines.holders import HOLDERS, having  # noqa: E402
from daemon.engines.references import compare_checksums_with_the_host, strided_views  # noqa: E402

from patchswarm.daemon.engines.checks.reload_check import destinations  # noqa: E402
from patchswarm.daemon.engines.placement import module_state, tensor_search  # noqa: E402
from patchswarm.daemon.engines.placement.devices import Devices  # noqa: E402
from patchswarm.daemon.engines.placement.module_state import (  # noqa: E402
    Addresses,
    addresses,
    checksums,
    fingerprints,
    fixed_addresses,
    reachable_tensors,
)
from patchswarm.daemon.engines.placement.tracing import trace  # noqa: E402


def differing(before, model):
    return {key.attribute for key, _ in before.items() ^ fingerprints(model).items()}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn, torch.float32, torch.int64, torch.bool])
@pytest.mark.parametrize(
    "view", [lambda t: t, lambda t: t.t(), lambda t: t[1:, 1::2], lambda t: t[1], lambda t: t[2, 3]]
)
def test_a_fingerprint_changes_with_one_bit(dtype, view):
    model = torch.nn.Module()
    model.kernel = SimpleNamespace(packed=[view(torch.zeros(5, 7).to(dtype))])
    before = fingerprints(model)
    last = model.kernel.packed[0][(-1,) * model.kernel.packed[0].dim()]
    last.reshape(1).view(torch.uint8)[-1] ^= 1
    assert differing(before, model) == {"kernel.packed.0"}


@pytest.mark.parametrize("place", [0, (1 << 18) - 1, 1 << 18, -1])
def test_a_fingerprint_covers_each_part_that_a_thread_sums(place):
    model = having(torch.nn.Module(), torch.zeros((1 << 19) + 3, dtype=torch.int64))
    before = fingerprints(model)
    model.packed[place] = 1
    assert differing(before, model) == {"packed"}


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.complex128])
def test_a_checksum_covers_exactly_the_bytes_of_a_view(dtype):
    memory = torch.zeros(64 * dtype.itemsize, dtype=torch.uint8)
    views, numbers = strided_views(memory.view(dtype)), strided_views(torch.arange(64))
    before = checksums(views.items())
    for element in range(64):
        memory[byte := element * dtype.itemsize + element % dtype.itemsize] = 1
        changed = {name for name, _ in before.items() ^ checksums(views.items()).items()}
        assert changed == {name for name, each in numbers.items() if element in each}
        memory[byte] = 0


def test_a_checksum_depends_on_neither_address_nor_padding_nor_threads(monkeypatch):
    values = torch.arange(80, dtype=torch.uint8).view(5, 16)
    moved = {at: torch.zeros(5, 25, dtype=torch.uint8)[:, at : at + 16].copy_(values) for at in range(8)}
    moved |= {-at: torch.zeros(88, dtype=torch.uint8)[at : at + 80].copy_(values.view(-1)) for at in range(1, 8)}
    expected = checksums([(0, values)])[0]
    monkeypatch.setattr(module_state, "_THREADS", 3)
    monkeypatch.setattr(module_state, "_THREAD_WORDS", 1)
    assert set(checksums(moved.items()).values()) == {expected}


@pytest.mark.extended
@pytest.mark.usefixtures("cuda")
def test_a_device_has_the_checksums_of_the_host():
    compare_checksums_with_the_host()


@pytest.mark.extended
def test_many_tensors_share_their_launches_and_one_download_for_each_batch(cuda, monkeypatch):
    tensors, devices = {number: torch.full((8, 8), number, device="cuda") for number in range(200)}, Devices()
    devices.test({"weight": tensors[0]})
    with cuda.counting() as traffic:
        sums = checksums(tensors.items(), devices)
    assert (len(set(sums.values())), traffic.uploads, traffic.downloads) == (200, 1, 1)
    assert traffic.kernels < 60
    monkeypatch.setattr(module_state, "_BATCH_BYTES", 50 * tensors[0].nbytes)
    with cuda.counting() as traffic:
        assert checksums(tensors.items(), devices) == sums
    assert traffic.downloads == 4


@pytest.mark.extended
def test_a_tensor_with_gaps_is_summed_on_a_device_that_has_no_room_for_a_copy(cuda):
    padded = torch.arange(512 * 520).view(512, 520)
    held = padded.cuda()[:, :512]
    cuda.limit_bytes = held.nbytes // 2
    assert checksums([(0, held)]) == checksums([(0, padded[:, :512])])


def test_a_fingerprint_changes_with_order_and_signs_and_ignores_the_kv_cache():
    model = torch.nn.Module()
    model.swapped, model.negated, model.kv_cache = torch.arange(4.0), torch.ones(4), torch.ones(4)
    before = fingerprints(model)
    model.swapped, model.negated, model.kv_cache = model.swapped.flip(0), -model.negated, torch.zeros(4)
    assert differing(before, model) == {"swapped", "negated"}


def test_addresses_noted_early_follow_what_the_engine_replaced_before_the_block():
    model = torch.nn.Linear(2, 2)
    model.register_buffer("cache", torch.zeros(2))
    noted = Addresses(model)
    model.cache, model.weight.data = torch.ones(2), torch.eye(2)
    before = addresses(model)
    with noted.fixed():
        model.cache, model.bias = model.cache * 3, torch.nn.Parameter(torch.ones(2))
    assert addresses(model) == before
    assert (model.cache.tolist(), model.bias.tolist()) == ([3, 3], [1, 1])


def test_replaced_tensors_keep_their_addresses_and_get_their_new_values():
    model = torch.nn.Linear(2, 2)
    model.absorbed = graph_input = torch.zeros(2, 3).t()
    before = addresses(model)
    with fixed_addresses(model):
        model.absorbed, model.weight.data = torch.ones(2, 3).t(), torch.eye(2)
        assert addresses(model) != before
    assert addresses(model) == before
    assert graph_input.eq(1).all()
    assert torch.equal(model.weight, torch.eye(2))


def test_a_tensor_whose_loader_cannot_be_traced_is_assigned_to_its_module_by_name():
    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.ModuleList(torch.nn.ModuleDict({"mlp": torch.nn.Linear(4, 2)}) for _ in range(2))

        def load_weights(self, weights):
            for _, tensor in weights:
                assert tensor.shape == (2, 4)  # the engine has repacked the parameter

    model = Model()
    checkpoint = {f"language.layers.{index}.mlp.up.weight": torch.zeros(4, 2) for index in (0, 1)}
    found = {each.module: (each.parameters, each.tensors) for each in destinations(model, trace(model, checkpoint))}
    assert found == {
        f"layers.{index}.mlp": ({f"layers.{index}.mlp.weight"}, {f"language.layers.{index}.mlp.up.weight"})
        for index in (0, 1)
    }


@pytest.mark.parametrize("holder", HOLDERS)
def test_a_tensor_is_found_wherever_a_module_keeps_it(holder):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    old, same = torch.zeros(3), torch.zeros(3)
    model[1].kernel = HOLDERS[holder](old)
    before = fingerprints(model)
    model[1].kernel = HOLDERS[holder](same)
    assert fingerprints(model) == before
    same[2] = 1
    assert {key.module for key, _ in before.items() ^ fingerprints(model).items()} == {"1"}


def test_a_tensor_in_a_forward_hook_is_found():
    model, bias = torch.nn.Module(), torch.zeros(3)
    hook = model.register_forward_hook(lambda _module, _inputs, output: output + bias)
    before = fingerprints(model)
    bias[0] = 1
    assert differing(before, model) == {f"_forward_hooks.{hook.id}.bias"}


def test_the_search_stays_out_of_kv_caches_and_the_engine():
    model, cache = torch.nn.Sequential(torch.nn.Module(), torch.nn.Module()), torch.zeros(2, 4)
    runner = type("Runner", (), {"__module__": "vllm.v1.worker.gpu.model_runner"})
    keys, token_to_kv_pool, own = cache[0], SimpleNamespace(buffer=torch.ones(2)), torch.ones(2)
    model[0].attend = lambda: (keys, token_to_kv_pool, own, model, torch)
    model[0].runner = having(type("Patched", (runner,), {})(), torch.ones(2))
    model[0].gone = [weakref.proxy(torch.ones(2))]
    model[1].kv_cache = [cache]
    assert list(fingerprints(model)) == [("0", "attend.own")]


@pytest.mark.extended
def test_a_shared_table_of_all_tensors_is_searched_once():
    table = dict.fromkeys(range(150_000), torch.ones(2))
    table[0] = table
    model = torch.nn.Sequential(*(having(torch.nn.Module(), table) for _ in range(100)))
    assert sum(1 for _ in reachable_tensors(model)) == 149_999


@pytest.mark.parametrize("limit", ["_MAX_REFERENCES", "_MAX_OBJECTS"])
def test_a_search_that_reaches_its_limit_has_found_the_nearest_tensors_and_says_so(monkeypatch, caplog, limit):
    monkeypatch.setattr(tensor_search, limit, 50)
    model = torch.nn.Sequential(having(torch.nn.Module(), [[torch.ones(2)] for _ in range(99)]), torch.nn.Linear(2, 2))
    assert list(fingerprints(model)) == [("1", "weight"), ("1", "bias")]
    assert "the remaining ones are not checked" in caplog.text
