"""Borrow the memory of vLLM's extensible KV cache, which leaves a GPU no room to reload or probe a layer.

A loan discards the cache's contents. vLLM marks it as reclaimable from a pause that cleared it until the resume.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group

from .releases import extensible_cache

_log = logging.getLogger(__name__)


def addresses_of(worker: Any) -> range:
    """Return the addresses that the cache has reserved. They have no memory during a loan."""
    if (cache := extensible_cache(worker)) is None:
        return range(0)
    return range(cache.buffer.base_ptr, cache.buffer.base_ptr + cache.buffer.capacity_bytes)


@contextlib.contextmanager
def borrowed(worker: Any, models: Sequence[torch.nn.Module], *, force: bool) -> Iterator[None]:
    """Lift the cap on torch's allocator, and release the cache's memory if the models' largest layer needs it.

    Does nothing unless the cache is reclaimable. With `force`, it is released even if vLLM expects the layer to fit.
    """
    cache = extensible_cache(worker)
    if cache is None or not (worker._kv_cache_reclaimable and cache.physical_bytes):  # noqa: SLF001 -- no public way
        yield
        return
    from vllm.v1.worker.extensible_kv_cache import kv_cache_lent_for_weight_update

    blocks, cap_bytes = cache.num_committed_blocks, cache.torch_memory_limit
    try:
        with kv_cache_lent_for_weight_update(cache, torch.nn.ModuleList(models), reclaimable=True, fail_if_short=False):
            if force and cache.physical_bytes:
                if has_kv_transfer_group():
                    get_kv_transfer_group().unregister_kv_caches()
                cache.release_physical()
            yield
    except RuntimeError:
        if cache.num_committed_blocks == blocks:  # otherwise vLLM could not map the cache, which is tried again below
            raise
    finally:
        if cache.num_committed_blocks != blocks or not cache.physical_bytes:
            _give_back(cache, blocks, cap_bytes)


def _give_back(cache: Any, blocks: int, cap_bytes: int | None) -> None:
    """Map the cache again, or end the process.

    vLLM would take an unmapped cache for a sleeping one, report the next reload as a success, and crash in a request.
    """
    gc.collect()
    torch.accelerator.empty_cache()
    try:
        cache.num_committed_blocks = blocks  # a failed attempt leaves 0
        cache.recommit()
        cache.set_torch_memory_limit(cap_bytes)
        if has_kv_transfer_group():
            get_kv_transfer_group().restore_kv_caches()
    except Exception as error:
        _log.critical(
            "patchswarm: the KV cache did not get its memory back after an update (%s), so this worker exits. "
            "If that happens again, lower --gpu-memory-utilization.",
            error,
        )
        os._exit(1)
