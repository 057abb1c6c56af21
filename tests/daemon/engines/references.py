"""Plain definitions of sums and deltas, and a model on which devices are compared with them."""

import numpy as np
import torch
from daemon.on_cuda import Experts
from support.storage.deltas import delta_between

from patchswarm.daemon.engines.placement import devices
from patchswarm.daemon.engines.placement.device_memory import Memory
from patchswarm.daemon.engines.placement.module_state import checksums
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.placement.sums.plan import ReadPlan, ReadPlans
from patchswarm.daemon.engines.placement.tracing import Axis, as_integers
from patchswarm.protocol.codec.hashing.element_sum import term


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


def strided_views(line):
    """Views of 64 elements, by name."""
    square = line.view(8, 8)
    return {
        "dense": line,
        "unaligned": line[1:17],
        "odd": line[:7],
        "single": line[9],
        "empty": square[:0],
        "transposed": square.t(),
        "padded": square[:, :4],
        "column": square[:, 3],
        "scattered": line.view(4, 4, 4)[::2, 1:, 1::2].permute(2, 0, 1),
        "expanded": square[2].expand(1000, 8),
        "overlapping": line.as_strided((2, 2, 2), (1, 1, 5)),  # it spans as many elements as it has
    }


def compare_checksums_with_the_host():
    for dtype in torch.uint8, torch.bfloat16, torch.float64:
        line = torch.arange(64).to(dtype)
        assert checksums(strided_views(line.cuda()).items()) == checksums(strided_views(line).items())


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


NAMES = {torch.bfloat16: "BF16", torch.float32: "F32", torch.uint8: "U8", torch.float16: "F16"}


def delta(old, new):
    def stored(tensors):
        return {n: (NAMES[t.dtype], tuple(t.shape), as_integers(t).numpy().tobytes()) for n, t in tensors.items()}

    return delta_between(stored(old), stored(new))
