"""The Triton kernel, in Triton's interpreter and in its compiler. Run scripts/suites/triton."""

import os
import subprocess
import sys
from unittest import mock

import pytest

if not os.environ.get("TRITON_INTERPRET"):
    pytest.skip("needs Triton: run scripts/suites/triton", allow_module_level=True)

from benchmarks import engine_device
from daemon.engines.references import adjacent, compare_checksums_with_the_host, compare_with_the_definition

from patchswarm.daemon.engines.placement import verification
from patchswarm.daemon.engines.placement.sums import triton_kernel

COMPILE = """
import sys, torch, triton
from unittest import mock
from triton.backends.compiler import GPUTarget
from patchswarm.daemon.engines.placement.sums import triton_kernel

backend, architecture, warp, binary = sys.argv[1:]
target = GPUTarget(backend, int(architecture) if architecture.isdigit() else architecture, int(warp))
triton.runtime.driver.set_active(mock.Mock(get_current_target=lambda: target, get_current_device=lambda: 0))
with mock.patch.object(torch.cuda, "device"):
    triton_kernel.warm_up(torch.device("cuda", 0))
triton.knobs.runtime.jit_cache_hook = lambda **_: sys.exit("a launch would compile the kernel again")
for size in 1, 16, 1001:
    tensors = [torch.zeros(size, dtype=torch.int64) for _ in range(2)]
    assert triton_kernel.sum_rows.run(*tensors, grid=(size,), warmup=True).asm[binary].startswith(b"\\x7fELF")
"""


@pytest.mark.parametrize("target", ["cuda 90 32 cubin", "cuda 100 32 cubin", "hip gfx942 64 hsaco"])
def test_the_warm_up_compiles_the_one_kernel_that_every_launch_uses(target, tmp_path):
    environment = os.environ | {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path)}
    subprocess.run([sys.executable, "-P", "-c", COMPILE, *target.split()], env=environment, check=True)


@pytest.mark.usefixtures("cuda")
def test_the_kernel_equals_the_definition():
    compare_with_the_definition("Triton", "cuda:1")


@pytest.mark.usefixtures("cuda")
def test_checksums_of_any_strides_take_one_launch():
    with mock.patch.object(triton_kernel, "add_sums", wraps=triton_kernel.add_sums) as launch:
        compare_checksums_with_the_host()
    assert launch.call_count == 3 * 2, "for each dtype, the test of the device and the sums"


@pytest.mark.parametrize("layout", engine_device.LAYOUTS)
def test_both_passes_find_a_wrong_bit_without_a_fallback(layout, caplog):
    figures = engine_device.measure(engine_device.LAYOUTS[layout], experts=2, rows=32)
    assert figures["files: bytes downloaded"] == figures["signed sums: bytes downloaded"] == 16
    assert not caplog.messages


def test_many_tensors_and_many_steps_of_the_host_take_one_launch(cuda, monkeypatch):
    monkeypatch.setattr(verification, "_STEP_ELEMENTS", 64)
    monkeypatch.setattr("patchswarm.daemon.engines.placement.sums.sweep._ROW_COST", 1)
    weights, tensors = adjacent(cuda, 20)
    assert weights.device_path == "cuda: Triton sums, flat view"
    weights.parameter("13.weight")[3, 3] += 1
    with mock.patch.object(triton_kernel, "add_sums", wraps=triton_kernel.add_sums) as launch:
        assert weights.snapshot(tensors)() == ("13",)
    assert launch.call_count == 1


def test_a_kernel_with_wrong_results_is_not_used(cuda, monkeypatch, caplog):
    monkeypatch.setattr(triton_kernel, "_VALUES", 1 << 20)  # too few programs start
    weights, tensors = adjacent(cuda)
    assert (weights.device_path, weights.verify(tensors).mismatched) == ("cuda: torch sums, flat view", ())
    assert "the Triton kernel gave wrong results" in caplog.text
