"""Drive vLLM through the routes in `vllm/entrypoints/rl/online/api_router.py` and /collective_rpc.

Needs VLLM_SERVER_DEV_MODE=1, and VLLM_ALLOW_RUNTIME_LORA_UPDATING=True for adapters.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any, Final

import msgspec

from ...engines.adapter_format import common_problem, vllm_problem
from ...engines.plugin_protocol import METHOD, Command, Reload, Reply
from ...engines.refused_options import vllm_options
from ...engines.vllm.stale_copies import MONOKERNEL, has_monokernel
from ...ipc.actual_settings import ActualSettings
from ..response_stamp import Members, encode
from ..version_policy import Applied
from .base import (
    NO_PLUGIN,
    AdapterLimits,
    Condition,
    EngineAnswerError,
    EngineError,
    EngineRefusedError,
    Load,
    PluginEngine,
    Running,
    Selection,
    cache_key,
    checked_replies,
    member,
)
from .limits import Work
from .routes import VLLM
from .server_info import vllm_settings

_ADAPTER_HEADER: Final = "X-Amzn-SageMaker-Adapter-Identifier"
_ABORTS_PER_RANK: Final = 4
_ASLEEP: Final = re.compile(r'^vllm:engine_sleep_state\{.*sleep_state="awake".*\} 0\.0$', re.MULTILINE)


class VllmEngine(PluginEngine):
    """One vLLM server."""

    name = "vllm"
    loads = True
    pauses = True
    routes = VLLM
    _lora_options: Mapping[str, Any] | None = None
    _extensible: bool | None = None
    """Whether the KV cache is the extensible one. None until that is needed, and again after each probe."""
    _adapter_ids: Mapping[str, int] = MappingProxyType({})
    """The workers' number for each adapter that was loaded through this driver."""

    async def pause(self, *, idle: bool, keep_cache: bool = False) -> None:
        """Pause. By default vLLM clears its caches, so running requests are prefilled again afterwards."""
        path = f"/pause?mode={'wait' if idle else 'keep'}" + ("&clear_cache=false" if keep_cache else "")
        await self.table("POST", path)
        if not await self.has_kept_pause():
            raise EngineAnswerError("vllm did not pause")

    async def has_kept_pause(self) -> bool:
        """GET /is_paused."""
        return (await self.table("GET", "/is_paused")).get("is_paused") is True

    async def retract(self) -> None:
        """Pause and clear the caches, which preempts the running requests."""
        await self.pause(idle=False)

    async def reloads_with_cache(self) -> bool:
        """Return False if vLLM uses the extensible KV cache, its default on a GPU.

        That cache takes all free memory, and lends it to a reload only while the cache is empty.
        """
        if self._extensible is None:
            self._extensible = bool((await self._config("cache_config")).get("enable_extensible_kv_cache"))
        return not self._extensible

    async def drop_embeddings(self) -> None:
        """POST /reset_encoder_cache. The processor's cache stays, because it does not depend on the weights."""
        await self.call("POST", "/reset_encoder_cache", timeout_s=Work.STEP)

    async def abort_ids(self, ids: Collection[str]) -> None:
        """POST /abort_requests, which would abort all without an ID."""
        if ids:
            await self._abort({"request_ids": sorted(ids)})

    async def abort_all(self) -> None:
        """POST /abort_requests."""
        await self._abort({})

    async def _abort(self, body: object) -> None:
        """POST /abort_requests, repeatedly if there are several ranks.

        By default, one API server per rank accepts on a shared socket, and each aborts only its own requests.
        """
        await self._post_each("/abort_requests", [body] * (_ABORTS_PER_RANK * self.ranks if self.ranks > 1 else 1))

    async def resume(self) -> None:
        """POST /resume."""
        await self.table("POST", "/resume")

    async def load(self, load: Load, *, full: bool) -> None:
        """Reload the weights in every worker and set the label, or load an adapter under its name."""
        if load.adapter:
            replaces = full or load.before is not None or await self.adapter_path(load.adapter) is not None
            body = {"lora_name": load.adapter, "lora_path": load.path, "load_inplace": replaces}
            await self.call("POST", "/v1/load_lora_adapter", body, timeout_s=Work.LOAD)
            if not replaces and (numbers := await self._held_adapters()):  # vLLM numbers them in order
                self._adapter_ids = {**self._adapter_ids, load.adapter: max(numbers)}
            return
        if self._has_plugin is None:  # a connection has failed, and a reload must not pass the plugin's checks by
            await self.probe_plugin()
        if self._has_plugin:
            await self.call_plugin(Reload(load.path))
        else:
            await self._rpc("reload_weights", Work.LOAD, weights_path=load.path, is_checkpoint_format=True)
        await self.set_version(load.applied.version)
        if load.keep_cache:
            return
        # Prefixes are kept apart by cache_salt; this gives their memory back, or does not while requests hold it.
        query = "?reset_running_requests=true" if full else ""
        await self.call("POST", f"/reset_prefix_cache{query}", timeout_s=Work.STEP)

    async def adapter_limits(self) -> AdapterLimits:
        """Read the LoRA config."""
        whole = (await self.optional_table("GET", "/server_info?config_format=json")).get("vllm_config")
        if not isinstance(whole, dict):
            return AdapterLimits()
        if (config := whole.get("lora_config", {})) is None:
            return AdapterLimits(count=0)
        self._lora_options = config
        return AdapterLimits(config.get("max_lora_rank"), config.get("max_cpu_loras"), "--max-cpu-loras")

    async def unload_adapter(self, name: str) -> None:
        """POST /v1/unload_lora_adapter, which only forgets the name, and remove the adapter from the workers.

        Once they are full, they would drop the one that was used longest ago, which may be a served version.
        """
        held, named = sorted(await self._held_adapters()), await self.adapter_paths()
        known = dict(self._adapter_ids)
        if len(held) == len(named):  # it lists them in the order of their numbers, also those of an earlier gateway
            known = dict(zip(named, held, strict=True)) | {each: known[each] for each in named if each in known}
        self._adapter_ids = known
        try:
            await self.call("POST", "/v1/unload_lora_adapter", {"lora_name": name}, timeout_s=Work.STEP)
        except EngineRefusedError as error:
            if error.status != 404:
                raise
        named.pop(name, None)
        unnamed = set(held) - {known.get(each) for each in named}
        if not named.keys() <= known.keys():  # a number that is not known may be that of somebody else's adapter
            unnamed &= set(known.values())
        for number in sorted(unnamed):
            await self._rpc("remove_lora", Work.STEP, lora_id=number)
        self._adapter_ids = {each: number for each, number in known.items() if each in named}

    async def _held_adapters(self) -> set[int]:
        return {int(each) for each in re.findall(r"\d+", str(await self._rpc("list_loras", Work.STEP)))}

    async def confirm(self, load: Load) -> None:
        """Raise EngineAnswerError unless the engine reports the label of `load` or, for an adapter, its path."""
        if load.adapter:
            path = await self.adapter_path(load.adapter)
            if path != load.path:
                raise EngineAnswerError(f"vllm has adapter {load.adapter} from {path}, not from {load.path}")
            return
        (await self.running()).require(self.name, load)

    async def running(self) -> Running:
        """GET /weight_info. It waits for the current forward pass."""
        label = (await self.table("GET", "/weight_info")).get("weight_version")
        return Running(label if isinstance(label, str) else None, None)

    async def condition(self) -> Condition:
        """Ask the workers and GET /is_sleeping, which is true for a mere pause too. /health shows neither."""
        condition = await super().condition()
        paused = (await self.optional_table("GET", "/is_sleeping")).get("is_sleeping") is True
        asleep = condition.asleep
        if paused and not asleep:
            with contextlib.suppress(EngineRefusedError):
                asleep = _ASLEEP.search(str(await self.call("GET", "/metrics"))) is not None
        return Condition(paused, asleep, condition.workers)

    def prepare(self, request: Members, weights: list[Applied], path: str = "") -> Members:
        """Add the weights to `cache_salt`."""
        del path
        if not weights:
            return request
        return request | {"cache_salt": encode(cache_key(weights, member(request, "cache_salt")))}

    def adapters(self, request: Members, path: str, headers: Mapping[str, str]) -> set[str]:
        """Return the request's `model`, which SageMaker's header replaces on /invocations."""
        if path == "/invocations" and (adapter := headers.get(_ADAPTER_HEADER)):
            return {adapter}
        return super().adapters(request, path, headers)

    def select_adapter(self, request: Members, path: str, adapter: str) -> Selection:
        """Set SageMaker's header on /invocations. Without it, vLLM discards `model` and uses the base model."""
        del request
        return Selection(headers={_ADAPTER_HEADER: adapter} if path == "/invocations" else {})

    def rename_adapters(self, request: Members, headers: Mapping[str, str], names: Mapping[str, str]) -> Selection:
        """Also rename SageMaker's header."""
        header = {_ADAPTER_HEADER: names[given]} if (given := headers.get(_ADAPTER_HEADER)) in names and given else {}
        return Selection(super().rename_adapters(request, headers, names).fields, header)

    def adapter_problem(
        self, tensors: Collection[str], settings: Mapping[str, Any] | None = None, base: Collection[str] = ()
    ) -> str:
        """Detect what vLLM accepts and then skips, such as the names of a training wrapper."""
        del base
        return common_problem(settings or {}, tensors) or vllm_problem(tensors, self._lora_options or {})

    async def flush(self) -> None:
        """POST /reset_prefix_cache."""
        await self.call("POST", "/reset_prefix_cache?reset_running_requests=true", timeout_s=Work.STEP)

    async def set_version(self, version: int) -> None:
        """POST /update_weight_version."""
        await self.table("POST", "/update_weight_version", {"new_version": str(version)})

    async def actual_settings(self) -> ActualSettings:
        """GET /server_info, which has the config and the environment of the API server."""
        return await asyncio.to_thread(vllm_settings, await self._revealed("/server_info?config_format=json"))

    async def base_model(self) -> str:
        """Return the first model's `root` in /v1/models, which reloads do not change."""
        with contextlib.suppress(EngineRefusedError, LookupError, TypeError):  # only /v1 needs the API key
            return str((await self.table("GET", "/v1/models"))["data"][0]["root"])
        return ""

    async def _plugin_problem(self) -> str:
        """List the workers' methods first: calling a missing one leaves vLLM's reply queues out of step."""
        self._extensible, expected = None, await self._worker_count()
        self.spinners = expected if isinstance(expected, int) else 1
        workers = (await self.optional_table("POST", "/collective_rpc", {"method": "__dir__"})).get("results")
        if not workers or not all(isinstance(methods, list) and METHOD in methods for methods in workers):
            return NO_PLUGIN
        if expected != len(workers):
            return (
                f"with data parallelism, only {len(workers)} of {expected} workers reply: "
                "vLLM's API server needs the plugin of this release too"
            )
        return ""

    async def _worker_count(self) -> object:
        """Count this server's workers and ranks.

        Raises EngineError if other servers' ranks run in lockstep with them.
        """
        world = (await self.optional_table("GET", "/get_world_size")).get("world_size")
        replica = (await self.optional_table("GET", "/get_world_size?include_dp=false")).get("world_size")
        if world == replica or not (isinstance(world, int) and isinstance(replica, int)):
            self.ranks = 1
            return world
        parallel = await self._config("parallel_config")
        if not (parallel.get("data_parallel_external_lb") or parallel.get("data_parallel_hybrid_lb")):
            self.ranks = world // replica
            return world
        if parallel.get("is_moe_model") is not False:  # its ranks compute each other's tokens, and pause only together
            raise EngineError(
                "this vLLM server has only some data-parallel ranks of a MoE model, so an update would mix versions",
                remedy="use one vLLM server and one gateway for all ranks: start the other nodes with --headless, "
                "without --data-parallel-rank, --data-parallel-external-lb or --data-parallel-hybrid-lb",
            )
        self.ranks = parallel.get("data_parallel_size_local") or 1
        return replica * self.ranks

    async def _settings(self) -> Mapping[str, Any]:
        """Return the settings in all parts of vLLM's config. The first request for it can take many seconds."""
        try:
            config = (await self._revealed("/server_info?config_format=json")).get("vllm_config")
        except EngineRefusedError as error:
            if error.unauthorized:
                raise
            config = None
        self._lora_options = config.get("lora_config") if isinstance(config, dict) else None
        return vllm_options(config)

    async def _whole_config(self) -> dict[str, Any]:
        config = (await self.optional_table("GET", "/server_info?config_format=json")).get("vllm_config")
        return config if isinstance(config, dict) else {}

    async def _config(self, section: str) -> dict[str, Any]:
        return (await self._whole_config()).get(section) or {}

    async def _ping(self, timeout_s: float) -> None:
        """List the workers' methods. /health and /weight_info ask no worker."""
        await self.call("POST", "/collective_rpc", {"method": "__dir__"}, timeout_s=timeout_s)

    async def call_plugin(self, command: Command) -> list[Reply]:
        """Send the command through /collective_rpc."""
        return checked_replies(
            await self._rpc(METHOD, self._work(command), message=msgspec.json.encode(command).decode())
        )

    async def reload_problem(self, tensors: Collection[str]) -> str:
        """Detect what vLLM is known to reload wrongly: monokernels, unquantized experts on a CPU, and gpt-oss's."""
        whole = await self._whole_config()
        if has_monokernel((whole.get("kernel_config") or {}).get("monokernel"), whole.get("additional_config")):
            return f"without the plugin, {MONOKERNEL}"
        if not any(".experts." in name for name in tensors):
            return ""
        info = await self.optional_table("GET", "/server_info")
        config = str(info.get("vllm_config"))
        if "device_config=cpu" in config and "quantization=None" in config:
            return "without the plugin, vLLM corrupts MoE experts when it reloads them on a CPU"
        biased = any(name.endswith(".experts.gate_up_proj_bias") for name in tensors)
        plain = biased and any(name.endswith(".experts.gate_up_proj") for name in tensors)
        if plain and (info.get("vllm_env") or {}).get("VLLM_RELOAD_MODE") != "direct":
            return "without the plugin or VLLM_RELOAD_MODE=direct, vLLM keeps the old experts of a BF16 gpt-oss"
        return ""

    async def _rpc(self, method: str, work: Work, **kwargs: object) -> list[object]:
        body = {"method": method, "kwargs": kwargs}
        results = (await self.table("POST", "/collective_rpc", body, timeout_s=work)).get("results")
        if not isinstance(results, list) or not results:
            raise EngineAnswerError(f"no vllm worker replied to {method}")
        return results
