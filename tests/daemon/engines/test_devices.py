"""Sums and addressing on the pretend device, and their fallbacks. test_triton.py has the Triton kernel."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from benchmarks import engine_device
from daemon.engines.test_bulk_placements import delta
from daemon.on_cuda import Experts
from support.pretend_cuda import pretend_cuda

from patchswarm.daemon.engines.placement import devices
from patchswarm.daemon.engines.placement.device_memory import Memory
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.placement.sums import torch_kernel
from patchswarm.daemon.engines.placement.sums.plan import ReadPlan, ReadPlans
from patchswarm.daemon.engines.placement.tracing import Axis
from patchswarm.protocol.codec.hashing.element_sum import term


@pytest.fixture
def cuda():
    with pretend_cuda() as device:
        yield device


def random_plan(random, unit):
    width = int(random.choice([unit, unit, max(4, unit // 2)]))
    fields, sizes = min(int(random.choice([1, 1, 2, 8])), 64 // width), random.integers(1, 6, random.integers(1, 4))
    axes = [Axis(int(random.integers(1 << 34)), int(size), int(random.integers(1, 4)) * unit // 4) for size in sizes]
    offsets = random.integers(3, size=fields * random.choice([1, 1, 3])) * unit // 4
    shift = int(random.integers(unit - width + 1))
    return ReadPlan(tuple(axes), unit, width, shift, min(shift, 1), (0, *offsets[1:].tolist()), fields)


def defined_sum(memory, plan, address, position, begin, bits):
    """Follow a plan with Python's integers. `memory` is one long integer."""
    total, lanes, (sources, sizes, targets) = 0, plan.fields * plan.width // bits, np.array(plan.axes).T
    for at in (each for each in np.ndindex(*sizes) if each[0] >= begin):
        units = [memory >> 4 * (address + int(targets @ at) + offset) for offset in plan.offsets]
        parts = [(unit >> plan.shift) % 2**plan.width << n % plan.fields * plan.width for n, unit in enumerate(units)]
        copies = [sum(parts[n : n + plan.fields]) for n in range(0, len(parts), plan.fields)]
        total += sum(unit & plan.zeros != 0 for unit in units) + sum(each != copies[0] for each in copies)
        with np.errstate(over="ignore"):
            first = (position + int(sources @ at)) * lanes
            total += sum(int(term.py_func(first + n, (copies[0] >> n * bits) % 2**bits)) for n in range(lanes))
    return total


def compare_with_the_definition(kernel, device):
    random = np.random.default_rng(1)
    data = random.integers(256, size=1024, dtype=np.uint8)
    plans = ReadPlans(random_plan(random, unit) for unit in [4, 8, 16, 32, 64] * 8)
    work, expected = [], [0] * 30
    for number, plan in enumerate(plans.each):
        bits, end = int(random.choice([4, plan.fields * plan.width])), plan.axes[0].size
        for units, position, begin, slot in random.integers([50, 1 << 40, min(end, 2), 30], size=(2, 4)).tolist():
            work.append((address := units * plan.unit // 4, position, number, begin, end, bits, slot))
            expected[slot] += defined_sum(int.from_bytes(data, "little"), plan, address, position, begin, bits)
    memory = Memory([torch.from_numpy(data).to(device)])
    found = devices._sum(kernel, memory, np.zeros(len(work), np.int64), np.array(work), plans, 30)
    assert found.tolist() == [each % 2**64 for each in expected]


@pytest.mark.parametrize(("kernel", "device"), [("numba", "cpu"), ("torch", "cuda:1"), ("host", "cuda:1")])
def test_a_kernel_equals_the_definition(cuda, kernel, device, monkeypatch):
    monkeypatch.setattr(torch_kernel, "_BLOCK", 300)
    compare_with_the_definition(kernel, device)


@pytest.mark.extended_after(3)
@pytest.mark.parametrize("layout", engine_device.LAYOUTS)
def test_a_pass_downloads_one_sum_for_each_tensor(layout):
    figures = engine_device.measure(engine_device.LAYOUTS[layout], experts=3, rows=128)
    for kind in engine_device.PASSES:
        assert (figures[f"{kind}: bytes downloaded"], figures[f"{kind}: downloads"]) == (3 * 8, 1)
    assert all(each.met for each in engine_device.targets_of(layout, figures))


def adjacent(cuda, count=4, indexes=(1,)):
    """Return the map and the checkpoint of parameters that follow each other, each in an allocation of its own."""
    model, tensors = Experts(count), {str(number): torch.randn(4, 8).bfloat16() for number in range(count)}
    for number, memory in enumerate(np.zeros((count, 4, 4), np.int16)):
        device = torch.device("cuda", indexes[number % len(indexes)])
        model[number].weight.data = cuda.adopt(torch.from_numpy(memory), device).view(torch.bfloat16)
    model.reload(tensors)
    weights = WeightMap(model, tensors)
    assert weights.calibrate(tensors) == []
    return weights, tensors


def update_and_verify(weights, old):
    new = old | {name: -old[name] for name in "12"}
    assert (weights.verify(old).mismatched, weights.verify(new).mismatched) == ((), ("1", "2"))
    earlier = weights.snapshot(new)
    assert {each.write_and_compare() for each in weights.translate(delta(old, new))} == {None}
    assert all(torch.equal(weights.parameter(f"{name}.weight").cpu(), new[name][:, 4:]) for name in new)
    assert (weights.verify(new).mismatched, earlier()) == ((), ("1", "2"))


@pytest.mark.parametrize("indexes", [(1,), (0, 1)])
def test_adjacent_allocations_are_patched_and_verified_on_their_own_devices(cuda, indexes):
    weights, tensors = adjacent(cuda, indexes=indexes)
    update_and_verify(weights, tensors)
    assert weights.device_path == "cuda: torch sums, flat view"


@pytest.mark.parametrize("fault", ["gone", "other address", "other device"])
def test_public_calls_replace_a_private_one_that_has_changed(cuda, fault, caplog):
    wrap = torch._C._construct_storage_from_data_pointer
    torch._C._construct_storage_from_data_pointer = {  # the pretend device restores it
        "gone": None,
        "other address": lambda address, device, size: wrap(address + 8, device, size),
        "other device": lambda address, _device, size: wrap(address, torch.device("cuda", 0), size),
    }[fault]
    weights, tensors = adjacent(cuda)
    update_and_verify(weights, tensors)
    assert weights.device_path == "cuda: torch sums, one view per allocation"
    (warning,) = (each for each in caplog.messages if "cuda:1" in each)
    assert "one view per allocation), because the flat view" in warning


def test_the_host_sums_for_a_device_whose_products_are_wrong(cuda, monkeypatch, caplog):
    call = cuda.call

    def with_short_products(function, *arguments):
        result = call(function, *arguments)
        wrong = function is torch.Tensor.mul_ and hasattr(result.untyped_storage(), "on_device")
        return result.bitwise_and_(2**32 - 1) if wrong else result

    monkeypatch.setattr(cuda, "call", with_short_products)
    weights, tensors = adjacent(cuda)
    update_and_verify(weights, tensors)
    assert weights.device_path == "cuda: host sums, flat view"
    assert "the torch kernel gave wrong results" in caplog.text


def test_a_full_device_is_tested_later_and_sums_in_smaller_blocks(cuda):
    tensors = {"0": torch.randn(256, 192).bfloat16()}
    model, cuda.limit_bytes = engine_device.Model(engine_device.LAYOUTS["BF16"], 0, tensors), 0
    weights = WeightMap(model, tensors)
    assert weights.device_path == "cuda: not tested yet"
    cuda.limit_bytes = 1 << 16
    assert weights.calibrate(tensors) == []
    assert weights.device_path == "cuda: torch sums, flat view"
    assert weights.verify(tensors).mismatched == ()
    model.experts.weight.data[0, -1, -1] += 1
    assert weights.verify(tensors).mismatched == ("0",)
    assert cuda.allocated_bytes == 0


@pytest.mark.parametrize(
    ("operation", "meanwhile"), [("index_copy_", "torch sums, one view per allocation"), ("mul_", "not tested yet")]
)
def test_a_kernel_that_the_driver_had_no_room_for_is_tested_again(cuda, monkeypatch, caplog, operation, meanwhile):
    call = cuda.call

    def without_room(function, *arguments):
        if function is getattr(torch.Tensor, operation):
            raise RuntimeError("CUDA error: out of memory\nSome advice on debugging.")
        return call(function, *arguments)

    monkeypatch.setattr(cuda, "call", without_room)
    weights, tensors = adjacent(cuda)
    assert weights.device_path == f"cuda: {meanwhile}"
    assert sum("cuda:1" in each and "out of memory" in each for each in caplog.messages) == (operation != "mul_")
    monkeypatch.undo()
    update_and_verify(weights, tensors)
    assert weights.device_path == "cuda: torch sums, one view per allocation"
    assert (weights.calibrate(tensors | {name: -tensors[name] for name in "12"})) == []
    assert weights.device_path == "cuda: torch sums, flat view"


def test_the_operations_of_a_pass_do_not_follow_the_number_of_tensors(cuda):
    def costs(count):
        weights, tensors = adjacent(cuda, count)
        with cuda.counting() as traffic:
            assert weights.verify(tensors).mismatched == ()
        return traffic.kernels, traffic.transfers

    assert costs(2) == costs(100)
