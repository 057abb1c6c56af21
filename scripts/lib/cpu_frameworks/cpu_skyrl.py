"""Let SkyRL train on a CPU with gloo, for tests. SkyRL's files are not changed.

The driver calls `patch`, and Ray then calls it in each worker. Ray still schedules on its "GPU" resource, a mere count.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
import types
from pathlib import Path
from typing import Any

from .ray_isolation import ray_environment


class _OnImport:
    """Patches torch when a process first imports SkyRL. Ray's other workers need not load it."""

    def find_spec(self, name: str, *_: Any) -> None:
        if name == "skyrl":
            sys.meta_path.remove(self)
            _use_cpu()


def patch() -> None:
    """Prepare this process."""
    sys.meta_path.insert(0, _OnImport())


def patch_driver(folder: str) -> None:
    """Prepare the driver, whose `ray.init` then starts a small local cluster in `folder`. Raises CommandError."""
    os.environ.update(ray_environment(Path(folder, "home")))
    patch()
    ray: Any = importlib.import_module("ray")
    local = {"num_cpus": 8, "num_gpus": 2, "include_dashboard": False, "object_store_memory": 100 << 20}
    start = functools.partial(ray.init, "local", _node_ip_address="127.0.0.1", _temp_dir=folder, **local)

    def init(runtime_env: dict[str, Any] | None = None, **options: Any) -> Any:
        return start(
            runtime_env=(runtime_env or {}) | {"worker_process_setup_hook": "cpu_frameworks.cpu_skyrl.patch"}, **options
        )

    ray.init = init
    vars(importlib.import_module("skyrl.train.utils.utils"))["peer_access_supported"] = lambda **_: False


def _on_cpu(function: Any) -> Any:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs | ({"device": "cpu"} if kwargs.get("device") == "cuda" else {}))

    return call


def _use_cpu() -> None:
    torch: Any = importlib.import_module("torch")
    padding = sys.modules["flash_attn.bert_padding"] = types.ModuleType("flash_attn.bert_padding")
    vars(padding).update(pad_input=None, unpad_input=None)

    vars(torch.cuda).update(current_device=lambda: "cpu", set_device=lambda _: None, synchronize=lambda: None)
    torch.Tensor.cuda, torch.empty = lambda tensor: tensor, _on_cpu(torch.empty)
    make_group, make_mesh = torch.distributed.init_process_group, torch.distributed.device_mesh.init_device_mesh
    torch.distributed.init_process_group = lambda **options: make_group(**options | {"backend": "gloo"})
    torch.distributed.device_mesh.init_device_mesh = lambda _, *shape, **names: make_mesh("cpu", *shape, **names)
