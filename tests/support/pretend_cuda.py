"""Run torch code as if the machine had a CUDA device, and count what crosses to and from it.

Tensors stay ordinary CPU tensors. Their storage carries a mark, and a torch function mode gives marked tensors the
behaviour of `cuda:0`: they do not mix with host tensors, numpy cannot read them, and a non-blocking download holds
wrong bytes until it has been waited for. Its memory can be limited. It shows no timing, and runs no CUDA kernel.
"""

import contextlib
import threading
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

DEVICE = torch.device("cuda", 0)

_ANSWERS = {
    Tensor.device.__get__: DEVICE,
    Tensor.is_cuda.__get__: True,
    Tensor.is_cpu.__get__: False,
    Tensor.get_device: 0,
}
_READS = {"item", "tolist", "equal", "allclose", "__bool__", "__int__", "__float__", "__index__"}
_DYNAMIC_SHAPES = {"nonzero", "unique", "masked_select"}
_IGNORE_DEVICES = {"__set__", "_has_compatible_shallow_copy_type", "view_as", "expand_as", "reshape_as"}


@dataclass
class Traffic:
    """Reading one value, or a shape that depends on values, counts as a download."""

    uploads: int = 0
    downloads: int = 0
    downloaded_bytes: int = 0

    @property
    def transfers(self):
        return self.uploads + self.downloads


def _marked(value, mark="on_device"):
    plain = isinstance(value, Tensor) and value.layout == torch.strided and not value.is_meta
    return plain and getattr(value.untyped_storage(), mark, False)


def _mark(result, mark="on_device"):
    for each in tree_leaves(result):
        if isinstance(each, Tensor) and not each.is_meta:
            setattr(each.untyped_storage(), mark, True)
    return result


def _is_host(value):
    return isinstance(value, Tensor) and not value.is_meta and not _marked(value)


class PretendCuda:
    """The device's state. Its one stream runs every kernel at once, and delays only non-blocking copies."""

    def __init__(self):
        self.traffic = Traffic()
        self.can_pin = True
        self.active = True
        self.limit_bytes = None
        """How much the tensors that are made from now on may hold together. Set it to fill the device."""
        self._allocated = {}
        self._issued = 0
        self._delayed = []

    @contextlib.contextmanager
    def counting(self):
        self.traffic = Traffic()
        try:
            yield self.traffic
        finally:
            self.traffic = Traffic()

    @property
    def allocated_bytes(self):
        """The size of the live tensors that were made under a limit."""
        self._allocated = {storage: size for storage, size in self._allocated.items() if not storage.expired()}
        return sum(self._allocated.values())

    def allocate(self, result, inputs):
        if self.limit_bytes is not None:
            known = {StorageWeakRef(each.untyped_storage()) for each in tree_leaves(inputs) if _marked(each)}
            for storage in (each.untyped_storage() for each in tree_leaves(result) if _marked(each)):
                if (new := StorageWeakRef(storage)) not in known and new not in self._allocated:
                    if self.allocated_bytes + storage.nbytes() > self.limit_bytes:
                        raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {storage.nbytes()} bytes")
                    self._allocated[new] = storage.nbytes()
        return result

    def synchronize(self, until=None):
        while self._delayed and (until is None or self._delayed[0].number <= until):
            with torch._C.DisableTorchFunction(), torch.inference_mode():
                self._delayed.pop(0).finish()

    def event(self):
        event = SimpleNamespace(number=0)
        event.record = lambda _stream=None: setattr(event, "number", self._issued)
        event.synchronize = lambda: self.synchronize(event.number)
        return event

    def call(self, function, arguments, options):
        name = getattr(function, "__name__", "")
        if function in _ANSWERS and _marked(arguments[0]):
            return _ANSWERS[function]
        if name in {"__get__", "untyped_storage", "data_ptr"}:
            return function(*arguments, **options)
        if function in (Tensor.to, Tensor.cpu, Tensor.cuda):
            return self._move(function, *arguments, **options)
        if function is Tensor.copy_:
            return self._copy(*arguments, **options)
        tensors = [each for each in tree_leaves((arguments, options)) if isinstance(each, Tensor)]
        on_device = any(map(_marked, tensors))
        if on_device:
            self._check_kernel(name, arguments, tensors)
        elif name not in {"__getitem__", "numel", "size", "view", "__len__"}:
            self._check_arrived(tensors)
        if options.get("device") is not None:
            on_device = torch.device(options["device"]).type == "cuda"
            options = options | ({"device": "cpu"} if on_device else {})
            if name in {"tensor", "as_tensor"} and on_device and not tensors:
                self.traffic.uploads += 1
                return _mark(function(*arguments, **options).clone())
        if options.get("pin_memory"):
            if not self.can_pin:
                raise RuntimeError("CUDA error: out of memory")
            return _mark(function(*arguments, **options | {"pin_memory": False}), "pinned")
        result = function(*arguments, **options)
        return _mark(result) if on_device else result

    def _check_kernel(self, name, arguments, tensors):
        if name in {"numpy", "__array__"}:
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        strangers = [each for each in tensors if _is_host(each) and each.dim()]
        indices = tree_leaves(arguments[1]) if name in {"__getitem__", "__setitem__"} else []
        if indices and _marked(arguments[0]):  # torch moves indices and assigned values by itself
            self.traffic.uploads += len(strangers)
        elif strangers and name not in _IGNORE_DEVICES:
            raise RuntimeError(f"{name}: expected all tensors to be on the same device, but found cuda:0 and cpu")
        masked = any(_marked(each) and each.dtype == torch.bool for each in indices)
        if masked or name in _READS | _DYNAMIC_SHAPES:
            self.traffic.downloads += 1
            self.synchronize()

    def _check_arrived(self, tensors):
        for each in self._delayed:
            if any(_is_host(tensor) and tensor.untyped_storage() is each.storage for tensor in tensors):
                raise RuntimeError("host memory is used before its non-blocking copy was synchronised")

    def _move(self, function, tensor, *arguments, **options):
        copy = options.pop("copy", False)
        if function is not Tensor.to:
            device, dtype, non_blocking = torch.device(function.__name__), None, options.get("non_blocking", False)
        else:
            device, dtype, non_blocking, _ = torch._C._nn._parse_to(*arguments, **options)
            device = DEVICE if arguments and _marked(arguments[0]) else device
        to_device = _marked(tensor) if device is None else device.type == "cuda"
        if tensor.is_meta or to_device == _marked(tensor) or (device and device.type == "meta"):
            result = tensor.to(None if device is None or to_device else device, dtype, copy=copy)
            return _mark(result) if to_device else result
        result = torch.empty_like(tensor, dtype=dtype)
        return self._copy(_mark(result, "on_device" if to_device else "pinned"), tensor, non_blocking)

    def _copy(self, target, source, non_blocking=False):
        up, down = _marked(target) and _is_host(source), _is_host(target) and _marked(source)
        self.traffic.uploads += up
        self.traffic.downloads += down
        self.traffic.downloaded_bytes += down * target.nbytes
        host = source if up else target
        if not (up or down):
            self._check_arrived([target, source])
        elif not (non_blocking and _marked(host, "pinned")):
            self.synchronize()
        else:
            data = target.copy_(source).detach().clone()
            self._issued += 1
            finish = (lambda: target.copy_(data)) if down else (lambda: None)
            self._delayed.append(SimpleNamespace(number=self._issued, storage=host.untyped_storage(), finish=finish))
            return target.copy_(data == 0) if down else target
        return target.copy_(source)


class _Mode(TorchFunctionMode):
    def __init__(self, device):
        super().__init__()
        self._device = device

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if not self._device.active:
            return func(*args, **kwargs or {})
        return self._device.allocate(self._device.call(func, args, kwargs or {}), (args, kwargs))


@contextlib.contextmanager
def pretend_cuda():
    """Give this thread, and those that start meanwhile, a device named "cuda"."""
    device, start, wrap = PretendCuda(), threading.Thread.start, torch._C._construct_storage_from_data_pointer
    stream = mock.NonCallableMock(["synchronize"], synchronize=device.synchronize)

    def start_in_mode(thread):
        run = thread.run

        def run_in_mode():
            with _Mode(device):
                run()

        thread.run = run_in_mode
        start(thread)

    def wrap_pointer(address, where, size):
        storage = wrap(address, torch.device("cpu"), size)
        storage.on_device = where.type == "cuda"
        return storage

    with (
        mock.patch.object(threading.Thread, "start", start_in_mode),
        mock.patch.object(torch._C, "_construct_storage_from_data_pointer", wrap_pointer),
        mock.patch.multiple(
            torch.cuda,
            Event=device.event,
            current_stream=lambda _device=None: stream,
            stream=contextlib.nullcontext,
            synchronize=lambda _device=None: device.synchronize(),
            _lazy_init=lambda: None,
        ),
        _Mode(device),
    ):
        try:
            yield device
        finally:
            device.active = False
