"""Run torch code as if the machine had a CUDA device, and count what crosses to and from it.

Tensors stay ordinary CPU tensors. Their storage carries a mark, and a torch function mode gives marked tensors the
behaviour of `cuda:0` or `cuda:1`: they mix neither with host tensors nor with the other device's, numpy cannot read
them, and a non-blocking download holds wrong bytes until it has been waited for. Only the operations and dtypes in
`cuda_operations` run, and none may leave its allocation. Memory can be limited. It shows no timing, and runs no CUDA
kernel.

Host memory can be registered. A failed call leaves an error, which the same thread's next kernel raises.
"""

import contextlib
import threading
import weakref
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
from support.engines import cuda_operations
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

DEVICES = torch.device("cuda", 0), torch.device("cuda", 1)

_ANSWERS = {
    Tensor.device.__get__: lambda device: device,
    Tensor.is_cuda.__get__: lambda _device: True,
    Tensor.is_cpu.__get__: lambda _device: False,
    Tensor.get_device: lambda device: device.index,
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
    kernels: int = 0
    direct_bytes: int = 0
    """Of non-blocking downloads into registered memory."""

    @property
    def transfers(self):
        return self.uploads + self.downloads


def _marked(value, mark="on_device"):
    plain = isinstance(value, Tensor) and value.layout == torch.strided and not value.is_meta
    return plain and getattr(value.untyped_storage(), mark, False)


def _pin(tensor):
    tensor.untyped_storage().pinned = True
    return tensor


def _is_host(value):
    return isinstance(value, Tensor) and not value.is_meta and not _marked(value)


class PretendCuda:
    """The devices' state. The one stream of each runs every kernel at once, and delays only non-blocking copies."""

    def __init__(self):
        self.traffic = Traffic()
        self.can_pin = True
        self.register_error = 0
        self.reaches_registered = True
        """If not, downloads into registered memory are lost without an error."""
        self.registered = {}
        """The size of each registered range, by its address."""
        self.registrations = []
        """The current device at each attempt."""
        self.misuses = []
        self.active = True
        self.limit_bytes = None
        """How much the tensors that are made from now on may hold together. Set it to fill the device."""
        self._allocated = {}
        self._issued = 0
        self._delayed = []
        self._lock = threading.RLock()
        self._bounds = {}
        self._thread = threading.local()
        self._streams = {
            each: mock.NonCallableMock(["synchronize"], device=each, synchronize=partial(self.synchronize, each))
            for each in DEVICES
        }

    def resolve(self, device=None):
        """Return a device with its index. As in CUDA, each thread has its own current device, which starts as 0."""
        index = device if device is None or isinstance(device, int) else torch.device(device).index
        if (index or 0) >= len(DEVICES):
            raise RuntimeError("CUDA error: invalid device ordinal")
        return DEVICES[getattr(self._thread, "index", 0) if index is None else index]

    def set_device(self, device):
        self._thread.index = self.resolve(device).index

    @contextlib.contextmanager
    def using(self, device):
        before = self.resolve()
        self.set_device(device)
        try:
            yield
        finally:
            self.set_device(before)

    def stream(self, device=None):
        return self._streams[self.resolve(device)]

    def register(self, address, size, _flags):
        self.registrations.append(self.resolve())
        if error := self.register_error or 712 * self._is_registered(address):
            self._thread.error = error
        else:
            self.registered[address] = size
        return error

    def unregister(self, address):
        size = self.registered.pop(address)
        if f"{address:x}-" not in Path("/proc/self/maps").read_text():
            self.misuses.append("memory was unmapped while it was registered")
        if any(0 <= each.storage.data_ptr() - address < size for each in list(self._delayed)):
            self.misuses.append("memory was unregistered with a copy in flight")
        return 0

    def _is_registered(self, address):
        return any(0 <= address - start < size for start, size in self.registered.copy().items())

    def adopt(self, result, device=DEVICES[0]):
        """Make each new storage in `result` an allocation of the device, at the address that it has."""
        for each in tree_leaves(result):
            if device and _is_host(each):
                storage = each.untyped_storage()
                storage.on_device = device
                self._bounds[storage.data_ptr()] = storage.nbytes(), device
                weakref.finalize(storage, self._bounds.pop, storage.data_ptr(), None)
        return result

    def _check_bounds(self, tensor, indices=None):
        """A tensor over a raw pointer must lie in one allocation, or else each of its indexed elements must."""
        if not (_marked(tensor, "wrapped") and tensor.numel()):
            return
        device, width = _marked(tensor), tensor.element_size()
        own = [(start, start + size) for start, (size, where) in self._bounds.copy().items() if where == device]
        starts, ends = np.array([(0, 0), *sorted(own)]).T
        if indices is None:
            firsts = np.array([tensor.data_ptr()])
            width *= 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        else:
            firsts = tensor.data_ptr() + indices.numpy().astype(np.int64) * tensor.stride(0) * width
        if (firsts + width > ends[starts.searchsorted(firsts, "right") - 1]).any():
            raise RuntimeError("CUDA error: an access is not inside one allocation")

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

    def synchronize(self, device=None, until=None):
        device = self.resolve(device)
        with self._lock, torch._C.DisableTorchFunction(), torch.inference_mode():
            for each in list(self._delayed):
                if each.device == device and (until is None or each.number <= until):
                    each.finish()
                    self._delayed.remove(each)

    def event(self, **_options):
        event = SimpleNamespace(number=0, device=None)

        def record(stream=None):
            device = (stream or self.stream()).device
            if event.device not in (None, device):
                raise RuntimeError(f"Event device {event.device} does not match recording stream's device {device}")
            event.number, event.device = self._issued, device

        event.record, event.synchronize = record, lambda: self.synchronize(event.device, event.number)
        return event

    def call(self, function, arguments, options):
        name = getattr(function, "__name__", "")
        if function in _ANSWERS and (device := _marked(arguments[0])):
            return _ANSWERS[function](device)
        if name in {"__get__", "untyped_storage", "data_ptr"}:
            return function(*arguments, **options)
        if function in (Tensor.to, Tensor.cpu, Tensor.cuda):
            return self._move(function, *arguments, **options)
        if function is Tensor.copy_:
            return self._copy(*arguments, **options)
        tensors = [each for each in tree_leaves((arguments, options)) if isinstance(each, Tensor)]
        on_device = next(filter(None, map(_marked, tensors)), False)
        if on_device:
            self._check_kernel(name, arguments, tensors, on_device)
        elif name not in {"__getitem__", "numel", "size", "view", "__len__"}:
            self._check_arrived(tensors)
        if options.get("device") is not None:
            on_device = torch.device(options["device"]).type == "cuda" and self.resolve(options["device"])
            options = options | ({"device": "cpu"} if on_device else {})
            if name in {"tensor", "as_tensor"} and on_device and not tensors:
                self.traffic.uploads += 1
                return self.adopt(function(*arguments, **options).clone(), on_device)
            if on_device and not tensors:
                cuda_operations.check(name, filter(None, [options.get("dtype")]))
        if options.get("pin_memory"):
            if not self.can_pin:
                raise RuntimeError("CUDA error: out of memory")
            return _pin(function(*arguments, **options | {"pin_memory": False}))
        return self.adopt(function(*arguments, **options), on_device)

    def _check_kernel(self, name, arguments, tensors, device):
        if name in {"numpy", "__array__"}:
            raise TypeError(f"can't convert {device} device type tensor to numpy")
        strangers = [each for each in tensors if _is_host(each) and each.dim()]
        indices = tree_leaves(arguments[1]) if name in {"__getitem__", "__setitem__"} else []
        if indices and _marked(arguments[0]):  # torch moves indices and assigned values by itself
            self.traffic.uploads += len(strangers)
        elif strangers and name not in _IGNORE_DEVICES:
            raise RuntimeError(f"{name}: expected all tensors to be on the same device, but found {device} and cpu")
        if set(map(_marked, tensors)) >= set(DEVICES) and name not in _IGNORE_DEVICES:
            raise RuntimeError(f"{name}: expected all tensors to be on the same device, but found cuda:0 and cuda:1")
        self._check_operation(cuda_operations.operation(name), arguments, tensors)
        masked = any(_marked(each) and each.dtype == torch.bool for each in indices)
        if masked or name in _READS | _DYNAMIC_SHAPES:
            self.traffic.downloads += 1
            self.traffic.downloaded_bytes += tensors[0].nbytes if name == "tolist" else 8
            self.synchronize(device)

    def _check_operation(self, name, arguments, tensors):
        if name in {"getitem", "setitem"}:
            index = arguments[1] if isinstance(arguments[1], tuple) else arguments[1:2]
            if not any(isinstance(each, Tensor | list | np.ndarray) for each in index):
                name, tensors = "view" if name == "getitem" else "copy", [arguments[0][index], *tensors[1:]]
        if name in cuda_operations.VIEWS:
            return
        if error := vars(self._thread).pop("error", 0):
            raise RuntimeError(f"CUDA error: {error}, from an earlier call")
        self.traffic.kernels += 1
        cuda_operations.check(name, (each.dtype for each in tensors))
        indexed = name in {"index_select", "index_copy"} and tensors[0].dim() == 1
        for each in tensors:
            self._check_bounds(each, arguments[2] if indexed and each is tensors[0] else None)

    def _check_arrived(self, tensors):
        for each in list(self._delayed):
            if any(_is_host(tensor) and tensor.untyped_storage() is each.storage for tensor in tensors):
                raise RuntimeError("host memory is used before its non-blocking copy was synchronised")

    def _move(self, function, tensor, *arguments, **options):
        copy = options.pop("copy", False)
        if function is not Tensor.to:
            device, dtype, non_blocking = torch.device(function.__name__), None, options.get("non_blocking", False)
            if function is Tensor.cuda:
                device = self.resolve(arguments[0] if arguments else options.get("device"))
        else:
            device, dtype, non_blocking, _ = torch._C._nn._parse_to(*arguments, **options)
            device = (arguments and _marked(arguments[0])) or device
        to_device = _marked(tensor) if device is None else device.type == "cuda" and self.resolve(device)
        self._check_bounds(tensor)
        if tensor.is_meta or to_device == _marked(tensor) or (device and device.type == "meta"):
            result = tensor.to(None if device is None or to_device else device, dtype, copy=copy)
            return self.adopt(result, to_device)
        result = torch.empty_like(tensor, dtype=dtype)
        return self._copy(self.adopt(result, to_device) if to_device else _pin(result), tensor, non_blocking)

    def _copy(self, target, source, non_blocking=False):
        self._check_bounds(target)
        self._check_bounds(source)
        device = _marked(target) or _marked(source)
        up, down = bool(device) and _is_host(source), bool(device) and _is_host(target)
        self.traffic.uploads += up
        self.traffic.downloads += down
        self.traffic.downloaded_bytes += down * target.nbytes
        host = source if up else target
        is_direct = down and self._is_registered(host.data_ptr())
        if is_direct and not self.reaches_registered:
            return target
        self.traffic.direct_bytes += (is_direct and non_blocking) * target.nbytes
        if not (up or down):
            self._check_arrived([target, source])
        elif not (non_blocking and (is_direct or _marked(host, "pinned"))):
            self.synchronize(device)
        else:
            data = target.copy_(source).detach().clone()
            finish = (lambda: target.copy_(data)) if down else (lambda: None)
            with self._lock:
                self._issued += 1
                storage = host.untyped_storage()
                self._delayed.append(
                    SimpleNamespace(number=self._issued, device=device, storage=storage, finish=finish)
                )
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
    """Give this thread, and those that start meanwhile, two devices of the type "cuda"."""
    device, start, wrap = PretendCuda(), threading.Thread.start, torch._C._construct_storage_from_data_pointer

    def start_in_mode(thread):
        run = thread.run

        def run_in_mode():
            with _Mode(device):
                run()

        thread.run = run_in_mode
        start(thread)

    def wrap_pointer(address, where, size):
        storage = wrap(address, torch.device("cpu"), size)
        storage.on_device = storage.wrapped = where.type == "cuda" and device.resolve(where)
        return storage

    with (
        mock.patch.object(threading.Thread, "start", start_in_mode),
        mock.patch.object(torch._C, "_construct_storage_from_data_pointer", wrap_pointer),
        mock.patch.multiple(
            torch.cuda,
            Event=device.event,
            cudart=lambda: SimpleNamespace(cudaHostRegister=device.register, cudaHostUnregister=device.unregister),
            current_device=lambda: device.resolve().index,
            current_stream=device.stream,
            device=type("device", (), {"__new__": lambda _class, where: device.using(where)}),
            get_device_name=lambda _device=None: "Pretend GPU",
            set_device=device.set_device,
            stream=lambda stream: device.using(stream and stream.device),
            synchronize=device.synchronize,
            _lazy_init=lambda: None,
        ),
        _Mode(device),
    ):
        try:
            yield device
        finally:
            device.active = False
    assert not device.misuses
