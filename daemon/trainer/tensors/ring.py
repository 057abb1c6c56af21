"""Register shared memory with CUDA, so that a GPU copies tensors straight into it and the host saves a copy.

A failed registration leaves CUDA's last error set, and torch would raise that error at the trainer's next kernel.
Clearing it through ctypes is unreliable, because ctypes may load another CUDA runtime than torch's. The error is per
thread, so each ring is registered and unregistered on a dedicated thread that launches no kernel.

The GPU may use the memory only for copies. On ROCm, a kernel would need a different address for it.
"""

from __future__ import annotations

import logging
import mmap
import queue
import sys
import threading
from typing import Any, Final

_log: Final = logging.getLogger("patchswarm")

_PORTABLE: Final = 1
"""cudaHostRegisterPortable, which registers the memory for all devices."""
_TEST_BYTES: Final = 64 * 1024
_RELEASE_S: Final = 5.0
"""How long to wait for unregistration. It waits for running kernels, and a collective with a dead rank never ends."""


class Ring(mmap.mmap):
    """Shared memory that is registered with CUDA before the first copy from a GPU. Not thread-safe.

    Do not call `close`. Dropping the last reference unregisters the memory and then unmaps it.
    """

    takes_downloads: bool | None = None
    """Whether a GPU can copy into this memory, or None before the first `register`."""
    _tested: frozenset[Any] = frozenset()
    _keeper: tuple[threading.Thread, queue.SimpleQueue[Ring]] | None = None

    def register(self, device: Any) -> bool:
        """Register the memory with CUDA on the first call. Return whether a GPU can copy into it."""
        if self.takes_downloads is None:
            self.takes_downloads = False
            torch = sys.modules["torch"]
            address = torch.frombuffer(self, dtype=torch.uint8).data_ptr()
            problems: queue.SimpleQueue[str] = queue.SimpleQueue()
            dropped: queue.SimpleQueue[Ring] = queue.SimpleQueue()
            arguments = device, address, len(self), problems, dropped
            thread = threading.Thread(target=_keep, args=arguments, name="patchswarm-ring", daemon=True)
            self._keeper = thread, dropped
            try:
                thread.start()
            except RuntimeError as error:
                problems.put(repr(error))
            self._note(problems.get())
        return bool(self.takes_downloads)

    def reaches(self, device: Any, out: memoryview) -> bool:
        """Return whether copies from `device` reach this memory.

        The first call for each device tests this by overwriting the start of `out`.
        """
        if self.takes_downloads and device not in self._tested:
            torch, out = sys.modules["torch"], out[:_TEST_BYTES]
            target = torch.frombuffer(out, dtype=torch.uint8)
            pattern = ~target
            try:
                target.copy_(pattern.to(device))
                self._note("" if torch.equal(target, pattern) else f"a test copy from {device} did not arrive")
            except RuntimeError as error:  # torch has cleared the last error
                self._note(repr(error))
            self._tested |= {device}
        return bool(self.takes_downloads)

    def _note(self, problem: str) -> None:
        self.takes_downloads = not problem
        if problem:
            _log.info("the GPU cannot copy into shared memory, so tensors pass through pinned buffers: %s", problem)

    def __del__(self) -> None:
        keeper, self._keeper = self._keeper, None
        if keeper is not None and keeper[0].is_alive():  # it is not after a failure, or in a forked child
            keeper[1].put(self)  # which keeps the memory mapped until it is unregistered
            if not sys.is_finalizing() and keeper[0] is not threading.current_thread():
                keeper[0].join(_RELEASE_S)  # Python must not exit while a thread is inside torch


def ring_of(buffer: object) -> Ring | None:
    """Return the `Ring` that backs a memoryview or a numpy array, or None."""
    while buffer is not None and not isinstance(buffer, Ring):
        buffer = buffer.obj if isinstance(buffer, memoryview) else getattr(buffer, "base", None)
    return buffer


def _keep(
    device: Any, address: int, size: int, problems: queue.SimpleQueue[str], dropped: queue.SimpleQueue[Ring]
) -> None:
    """Register the memory, put an error text or "" into `problems`, and unregister it once the ring is dropped."""
    cuda = sys.modules["torch"].cuda
    try:
        cuda.set_device(device)  # or every rank would make a context on device 0
        runtime = cuda.cudart()
        code = int(runtime.cudaHostRegister(address, size, _PORTABLE))
        problem = f"cudaHostRegister returned {code}" if code else ""
    except Exception as error:  # the waiting thread logs it
        problem = repr(error)
    problems.put(problem)
    if not problem:
        _ring = dropped.get()
        if int(runtime.cudaHostUnregister(address)):
            threading.Event().wait()  # were the address used again, copies to it would reach the old pages
