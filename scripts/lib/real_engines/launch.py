"""Start a real vLLM or SGLang server on loopback, with this checkout's plugin."""

from __future__ import annotations

import contextlib
import http.client
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from .install import VERSIONS, cache_folder, device, install

ROOT = Path(__file__).resolve().parents[3]
_ISOLATED = "REAL_ENGINES_ISOLATED"
_QUICK = "REAL_ENGINES_QUICK"
_ENVIRONMENT = {
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "SGLANG_HOST_IP": "127.0.0.1",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_SERVER_DEV_MODE": "1",
    "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "True",
}
_CPU_ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_NCCL_SO_PATH": "none",  # two CPU ranks use gloo only if NCCL does not load
    "VLLM_TARGET_DEVICE": "cpu",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
}


class LaunchError(Exception):
    """An engine did not start. The message ends with its log."""


def is_isolated() -> bool:
    """Return whether `isolate` has given this program its own network namespace."""
    return bool(os.environ.get(_ISOLATED))


def isolate() -> None:
    """Restart this program in a network namespace that has only loopback, unless it is already in one.

    torch's rendezvous listens on every interface. Install engines and download models before calling this.
    Prints a warning and returns if the system does not allow namespaces.
    """
    if is_isolated():
        return
    user = ["--map-root-user"] if os.geteuid() else []
    enter = ["unshare", "--net", *user, "sh", "-c", 'PATH="$PATH:/usr/sbin:/sbin" ip link set lo up && exec "$@"', "sh"]
    if not shutil.which("unshare") or subprocess.run([*enter, "true"], capture_output=True, check=False).returncode:
        print("warning: no network namespace (needs unshare and ip); torch will listen on all interfaces", flush=True)
        return
    sys.stdout.flush()
    environment = os.environ | {_ISOLATED: "1", "HF_HUB_OFFLINE": "1"}
    os.execvpe("unshare", [*enter, sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606


def quick_start() -> dict[str, str]:
    """Return variables under which this module's engines start with less CPU time. They distort measurements."""
    # vLLM then runs a single worker inside its core process, as it does on one GPU.
    return {_QUICK: "1", "OMP_NUM_THREADS": "1"} | (
        {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"} if device() == "cpu" else {}
    )


def python_path(*folders: Path) -> str:
    """Return the PYTHONPATH of an engine or a trainer that imports from these folders."""
    quick = [ROOT / "scripts/lib/quick_imports"] if os.environ.get(_QUICK) else []
    return ":".join(map(str, [*folders, *quick]))


def engine_environment() -> dict[str, str]:
    """Return the variables for a process in an engine's environment: on loopback, offline and without telemetry."""
    environment = {name: text for name, text in os.environ.items() if not name.startswith(("PYTHON", "PATCHSWARM"))}
    if device() == "cpu":
        # Callers replace XDG_CACHE_HOME. Without its cache, vLLM starts another process to inspect the model's class.
        environment |= _CPU_ENVIRONMENT | {"VLLM_CACHE_ROOT": str(cache_folder() / f"vllm-{VERSIONS['vllm']}/cache")}
    return environment | _ENVIRONMENT


class RealEngine:
    """One engine process. As a context manager it starts, waits until ready, and stops.

    Args:
        kind: "vllm" or "sglang".
        model: Checkpoint folder. On a CPU, vLLM needs attention head size 64.
        folder: Scratch folder; the log goes to `engine.log` in it.
        name: The served model name.
        key: vLLM's API key or SGLang's admin key. SGLang cannot be updated without one.
        plugin: Whether the engine can import patchswarm.
        default_cache: On a GPU, let the engine size its KV cache, which then fills the device.
        arguments: Extra command-line arguments, which override the defaults.
        environment: Extra environment variables.

    """

    def __init__(
        self,
        kind: str,
        model: Path,
        folder: Path,
        *,
        name: str = "model",
        key: str = "",
        plugin: bool = True,
        default_cache: bool = False,
        arguments: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.kind, self.model, self.name, self.key, self.plugin = kind, model, name, key, plugin
        self.port = _free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.log = folder / "engine.log"
        self.process: subprocess.Popen[bytes] | None = None
        self._arguments = [*_small(kind, default_cache=default_cache), *arguments]
        self._environment = dict(environment or {})

    def start(self) -> None:
        """Start the process without waiting. After `stop`, it starts again on the same port."""
        venv, folder = install(self.kind), self.log.parent.absolute()
        folder.mkdir(parents=True, exist_ok=True)
        environment = engine_environment()
        environment |= {"PATH": f"{venv}/bin:{os.environ['PATH']}", "VLLM_PORT": str(_free_port())}
        if self.key:
            environment["VLLM_API_KEY" if self.kind == "vllm" else "SGLANG_ADMIN_API_KEY"] = self.key
        environment["PYTHONPATH"] = _plugin_path(folder) if self.plugin else python_path()
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command(venv),
                cwd=folder,
                env=environment | self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait_ready(self, timeout_s: float = 900) -> None:
        """Wait until the engine is healthy. Raises LaunchError if it exits or times out."""
        assert self.process is not None, "call start() first"
        deadline = time.monotonic() + timeout_s
        while self.process.poll() is None and time.monotonic() < deadline:
            connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)
            with contextlib.closing(connection), contextlib.suppress(OSError):
                connection.request("GET", "/health")
                if connection.getresponse().status == 200:
                    return
            time.sleep(0.25)
        raise LaunchError(f"{self.kind} did not start; see {self.log}:\n{self.log.read_text(errors='replace')[-6000:]}")

    def stop(self) -> None:
        """Kill the engine and its workers."""
        process, self.process = self.process, None
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def __enter__(self) -> Self:
        self.start()
        try:
            self.wait_ready()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _command(self, venv: Path) -> list[str]:
        if self.kind == "vllm":
            program = [f"{venv}/bin/vllm", "serve"]
        else:
            program = [f"{venv}/bin/python", "-m", "sglang.launch_server", "--model-path"]
        address = ["--served-model-name", self.name, "--host", "127.0.0.1", "--port", str(self.port)]
        return [*program, str(self.model.absolute()), *address, *self._arguments]


def serve_with(kind: str, folder: Path) -> tuple[list[str], dict[str, str]]:
    """Return the last arguments and the environment with which `patchswarm serve` starts a small engine."""
    environment = engine_environment() | {"PYTHONPATH": _plugin_path(folder), "VLLM_PORT": str(_free_port())}
    del environment["VLLM_SERVER_DEV_MODE"]  # serve has to set it
    return ["--engine", kind, "--engine-env", str(install(kind)), "--", *_small(kind)], environment


def _small(kind: str, *, default_cache: bool = False) -> list[str]:
    """Return the options that keep an engine small, and make it run on a CPU. On a GPU it captures CUDA graphs."""
    fills = default_cache and device() == "cuda"
    if kind == "vllm":
        flags = "--max-model-len 1024 --max-num-seqs 8 --max-num-batched-tokens 256 --enable-scale-out"
        flags += "" if fills else " --kv-cache-memory-bytes 200000000 --gpu-memory-utilization 0.05"
        if device() == "cpu":
            flags += " --enforce-eager"
    else:
        flags = "--context-length 1024 --sleep-on-idle" + ("" if fills else " --max-total-tokens 4096")
        if device() == "cpu":
            flags += " --device cpu --attention-backend torch_native --disable-overlap-schedule"
            flags += " --disable-custom-all-reduce --lora-backend torch_native"
    return flags.split()


def _plugin_path(folder: Path) -> str:
    return python_path(ROOT / ".tooling", _write_entry_points(folder / "plugin"))


def _write_entry_points(folder: Path) -> Path:
    """Declare this checkout's entry points and the test plugins in `folder`, outside the shared environment."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    info = folder / f"patchswarm-{project['version']}.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: patchswarm\nVersion: {project['version']}\n")
    on_cpu = "fp8_kernel", "emulation", "cpu_parallel", "cpu_routing", "full_gpu", "offloading", "cpu_expert_lora"
    for name in ("damage", "reloads", "mtp_draft", *(on_cpu if device() == "cpu" else ())):
        shutil.copy(Path(__file__).with_name(f"{name}.py"), folder)
        project["entry-points"]["vllm.general_plugins"][name] = f"{name}:register"
    sglang_on_cpu = (
        "mtp_draft",
        "emulation",
        "cpu_parallel",
        "cpu_routing",
        "cpu_vision",
        "offloading",
        "cpu_expert_lora",
    )
    for name in ("damage", "reloads", *(sglang_on_cpu if device() == "cpu" else ())):
        shutil.copy(Path(__file__).with_name(f"{name}.py"), folder)
        project["entry-points"]["sglang.srt.plugins"][name] = f"{name}:register_sglang"
    lines = []
    for group, points in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in points.items())]
    (info / "entry_points.txt").write_text("\n".join(lines) + "\n")
    return folder


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
