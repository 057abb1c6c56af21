"""Sums and addressing on the pretend device, and their fallbacks. test_triton.py has the Triton kernel."""

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from benchmarks import engine_device
from daemon.engines.references import adjacent, compare_with_the_definition, delta

from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.placement.sums import torch_kernel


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
