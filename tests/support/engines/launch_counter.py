"""Count the kernels and copies that the pretend device would launch, and how often the host would wait for it.

A dispatch mode sees each operation after torch has decomposed it. Views and allocations launch nothing. Where CUDA
may need more than one launch, the larger number counts.
"""

import contextlib
from dataclasses import dataclass
from unittest import mock

from support.engines.pretend_cuda import PretendCuda, _marked, pretend_cuda
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

_FREE = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "_unsafe_view", "set_"}
_TWO = {"constant_pad_nd", "masked_fill", "all", "any", "amax", "amin", "aminmax", "max", "min", "sum"}
"""These fill or copy before their kernel. A long reduction first clears its semaphores."""
_JOINED_AT_ONCE = 64
"""See `cat_out_cuda` in torch's aten/src/ATen/native/cuda/Shape.cu. Contiguous inputs go 128 at a time."""


@dataclass
class Counts:
    launches: int = 0
    waits: int = 0


def launches_of(function, arguments):
    name = function.overloadpacket.__name__
    if function.is_view or name in _FREE:
        return 0
    if name in {"cat", "stack"}:
        inputs = arguments[0]
        is_batched = inputs[0].ndim + (name == "stack") <= 4 and len({each.dtype for each in inputs}) == 1
        return -(-len(inputs) // _JOINED_AT_ONCE) if is_batched else len(inputs)
    return len(arguments[0]) if name.startswith("_foreach") else 1 + (name in _TWO)


class Counter(TorchDispatchMode):
    """Counts the work of the thread that calls `counting`. `cuda` is the pretend device."""

    def __init__(self):
        super().__init__()
        self.cuda, self.counts, self.is_on_device = None, Counts(), False

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.counts.launches += self.is_on_device and launches_of(func, args)
        return func(*args, **kwargs or {})

    @contextlib.contextmanager
    def counting(self):
        self.counts = counts = Counts()
        try:
            with self:
                yield counts
        finally:
            self.counts = Counts()

    def run(self, is_on_device, function, *arguments, **options):
        before, self.is_on_device = self.is_on_device, is_on_device
        try:
            return function(*arguments, **options)
        finally:
            self.is_on_device = before


@contextlib.contextmanager
def counted_cuda():
    """Do as `pretend_cuda`, but yield a `Counter`."""
    counter, call, copy, synchronize = Counter(), PretendCuda.call, PretendCuda._copy, PretendCuda.synchronize

    def counted_call(cuda, function, arguments, options):
        is_made_there = str(options.get("device")).startswith("cuda")
        is_there = is_made_there or any(map(_marked, tree_leaves((arguments, options))))
        return counter.run(is_there, call, cuda, function, arguments, options)

    def counted_copy(cuda, target, source, *rest, **options):
        counter.counts.launches += bool(_marked(target) or _marked(source))
        return counter.run(False, copy, cuda, target, source, *rest, **options)

    def counted_wait(*arguments):
        counter.counts.waits += 1
        return counter.run(False, synchronize, *arguments)

    patches = {"call": counted_call, "_copy": counted_copy, "synchronize": counted_wait}
    with mock.patch.multiple(PretendCuda, **patches), pretend_cuda() as counter.cuda:
        yield counter
