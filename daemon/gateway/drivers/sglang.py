"""Drive SGLang through the routes in `sglang/srt/entrypoints/http_server.py`. Updates need its admin key."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import uuid
from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from ...engines.adapter_format import common_problem, sglang_problem
from ...engines.plugin_protocol import METHOD, Command, Reply
from ...engines.sglang.releases import SUPPORTED
from ...ipc.actual_settings import ActualSettings
from ..errors import InvalidRequestError
from ..response_stamp import Members, assemble, encode, members
from ..version_policy import Applied
from .base import (
    NO_PLUGIN,
    PROBE_S,
    RANK_HEADER,
    AdapterLimits,
    EngineAnswerError,
    EngineRefusedError,
    HttpEngine,
    Load,
    PluginEngine,
    Running,
    Selection,
    cache_key,
    checked_replies,
    member,
    rank_in,
)
from .limits import Work
from .routes import SGLANG
from .server_info import sglang_settings

FLUSH_S: Final = 10.0

_NATIVE_ROUTES: Final = frozenset({"/generate", "/encode", "/classify"})
_READ_LORA_PATH: Final = _NATIVE_ROUTES | {"/v1/completions", "/v1/chat/completions", "/v1/embeddings", "/invocations"}
_READ_MODEL: Final = frozenset({"/v1/messages", "/v1/score", "/v2/embed", "/v1/decisions", "/v1/systemone"})
_VERTEX: Final = "/vertex_generate"


class SglangEngine(PluginEngine):
    """One SGLang server."""

    name = "sglang"
    loads = True
    pauses = True
    routes = SGLANG
    key_hint = f"start SGLang with --admin-api-key, and {HttpEngine.key_hint} (both keys if it also has --api-key)"
    _served_name = ""
    _release = ""

    async def pause(self, *, idle: bool, keep_cache: bool = False) -> None:
        """Pause in the mode `in_place`, the only one that keeps requests in the scheduler with their caches."""
        del idle, keep_cache
        await self.table("POST", "/pause_generation", {"mode": "in_place"})

    async def retract(self) -> None:
        """Pause in the mode `retract`, then flush the radix cache, where a retracted request would find its prefix."""
        await self.table("POST", "/pause_generation", {"mode": "retract"})
        with contextlib.suppress(EngineRefusedError):  # the requests are retracted all the same
            await self.call("POST", "/flush_cache", timeout_s=Work.STEP)

    async def abort_ids(self, ids: Collection[str]) -> None:
        """POST /abort_request for each."""
        await self._post_each("/abort_request", ({"rid": each} for each in ids))

    async def abort_all(self) -> None:
        """POST /abort_request."""
        await self.call("POST", "/abort_request", {"abort_all": True})

    async def resume(self) -> None:
        """POST /continue_generation."""
        await self.table("POST", "/continue_generation", {})

    async def load(self, load: Load, *, full: bool) -> None:
        """POST /update_weights_from_disk, or an adapter under its name."""
        if load.adapter:
            await self._load_adapter(load)
            return
        # flush_cache fails while requests run. Cached prefixes are kept apart
        # by extra_key; the flush below only gives their memory back.
        body = {
            "model_path": load.path,
            "weight_version": str(load.applied.version),
            "abort_all_requests": full,
            "keep_pause": True,
            "flush_cache": False,
        }
        if full:
            body["load_format"] = "auto"
        answer = await self.table("POST", "/update_weights_from_disk", body, timeout_s=Work.LOAD)
        if answer.get("success") is not True:
            raise EngineAnswerError(f"sglang did not load {load.path}: {answer.get('message', answer)}")
        if (load.idle and not load.keep_cache) or full:
            with contextlib.suppress(EngineRefusedError):  # requests that bypass the gateway are running
                await self.flush()

    async def flush(self) -> None:
        """POST /flush_cache."""
        await self.call("POST", f"/flush_cache?timeout={FLUSH_S:g}", timeout_s=Work.STEP)

    async def set_version(self, version: int) -> None:
        """POST /update_weight_version."""
        await self.table("POST", "/update_weight_version", {"new_version": str(version), "abort_all_requests": False})

    async def actual_settings(self) -> ActualSettings:
        """GET /server_info, and /v1/models for a context that no option has set."""
        info, context = await self._revealed("/server_info"), None
        if info.get("context_length", 0) is None:
            with contextlib.suppress(LookupError, TypeError):
                context = (await self._revealed("/v1/models"))["data"][0]["max_model_len"]
        return await asyncio.to_thread(sglang_settings, info, context)

    async def base_model(self) -> str:
        """Read the launch arguments, and remember the served model name from them."""
        arguments = await self._settings()
        self._served_name = str(arguments.get("served_model_name") or "")
        return str(arguments.get("model_path") or "")

    async def _settings(self) -> Mapping[str, Any]:
        """GET /server_info, and note the release and the number of data-parallel ranks, which each report a state."""
        settings = await self.optional_table("GET", "/server_info")
        states = settings.get("internal_states")
        self.ranks = len(states) if isinstance(states, list) else 1
        self._release = str(settings.get("version") or ("" if settings else self._release))
        return settings

    async def reload_problem(self, tensors: Collection[str]) -> str:
        """Detect the experts and scales that SGLang's loaders do not find under LoRA's wrappers."""
        if not (hidden := [name for name in tensors if ".experts." in name or "_proj.weight_" in name]):
            return ""
        if not (settings := await self._settings()).get("enable_lora"):
            return ""
        targets = settings.get("lora_target_modules") or ["all"]
        if all(".experts." in name for name in hidden) and {"all", "down_proj"}.isdisjoint(targets):
            return ""
        return "without the plugin, SGLang keeps the old experts and scales of the layers that --enable-lora wraps"

    async def _plugin_problem(self) -> str:
        """Refuse to send commands to an old SGLang release, where a plugin before 0.4 would crash the scheduler."""
        return SUPPORTED.too_old(self._release)

    async def _ping(self, timeout_s: float) -> None:
        """GET /server_info asks every scheduler. /model_info asks none, and /health waits out a pause."""
        await self.call("GET", "/server_info", timeout_s=timeout_s)

    async def call_plugin(self, command: Command) -> list[Reply]:
        """Send the command through /weights_checker; see `sglang_plugin`."""
        body = {"action": METHOD, "names": [msgspec.json.encode(command).decode()]}
        answer = await self.table("POST", "/weights_checker", body, timeout_s=self._work(command))
        try:
            replicas = [msgspec.json.decode(part, type=list) for part in str(answer.get("message")).split("|")]
        except msgspec.DecodeError:
            raise EngineAnswerError(NO_PLUGIN) from None
        return checked_replies([reply for replica in replicas for reply in replica])

    async def _load_adapter(self, load: Load) -> None:
        """Load an adapter, after unloading any of the same name, because SGLang rejects a duplicate name."""
        if load.before is not None or await self.adapter_path(load.adapter) is not None:
            await self.unload_adapter(load.adapter)
        body = {"lora_name": load.adapter, "lora_path": load.path}
        answer = await self.table("POST", "/load_lora_adapter", body, timeout_s=Work.LOAD)
        loaded = answer.get("loaded_adapters")
        if answer.get("success") is not True or not isinstance(loaded, dict) or load.adapter not in loaded:
            raise EngineAnswerError(f"sglang did not load adapter {load.adapter}: {answer}")
        where = loaded[load.adapter]
        path = where.get("lora_path") if isinstance(where, dict) else where
        if path != load.path:
            raise EngineAnswerError(f"sglang has adapter {load.adapter} from {path}, not from {load.path}")

    async def unload_adapter(self, name: str) -> None:
        """POST /unload_lora_adapter."""
        try:
            await self.table("POST", "/unload_lora_adapter", {"lora_name": name})
        except EngineRefusedError as error:
            if error.status != 400 or name in await self.adapter_paths():
                raise

    async def adapter_limits(self) -> AdapterLimits:
        """Read the launch arguments. Without a limit, SGLang keeps every adapter."""
        settings = await self.optional_table("GET", "/server_info")
        count = settings.get("max_host_loras") or settings.get("max_loaded_loras") or sys.maxsize
        return AdapterLimits(settings.get("max_lora_rank"), count if settings else None, "--max-host-loras")

    async def confirm(self, load: Load) -> None:
        """Check the reported label and path against `load`. A label alone can be set without loading any weights."""
        if load.adapter:
            return  # the answer to the load itself named the path
        running = await self.running()
        running.require(self.name, load)
        if running.path is not None and running.path != load.path:
            raise EngineAnswerError(f"sglang reports weights from {running.path}, not from {load.path}")

    async def running(self) -> Running:
        """GET /model_info, or the older /get_model_info. A busy server may answer slowly without being down."""
        try:
            info = await self.table("GET", "/model_info")
        except EngineRefusedError as error:
            if error.status != 404:
                raise
            info = await self.table("GET", "/get_model_info")
        name = str(info.get("served_model_name") or self._served_name)
        self.renamed = (self._served_name, name) if self._served_name not in {"", name} else None
        label, path = info.get("weight_version"), info.get("model_path")
        return Running(label if isinstance(label, str) else None, path if isinstance(path, str) else None)

    async def abort(self, request: Members) -> None:
        """POST /abort_request: closing the connection alone does not end a request that has not been answered yet."""
        if rid := member(request, "rid") or member(request, "request_id"):
            for each in rid if isinstance(rid, list) else [rid]:
                await self.call("POST", "/abort_request", {"rid": each}, timeout_s=PROBE_S)

    def prepare(self, request: Members, weights: list[Applied], path: str = "") -> Members:
        """Set a request ID if there is none, and add the weights to the route's cache key."""
        changed = dict(request)
        if path == "/v1/responses":
            changed.setdefault("request_id", encode(f"resp_{uuid.uuid4().hex}"))
            model = str(member(request, "model"))
            if self.renamed and f"{model}:".startswith(f"{self.renamed[0]}:"):  # only this route checks the name
                changed["model"] = encode(model.replace(*self.renamed, 1))
        elif path != "/v1/messages" and not member(request, "rid"):
            changed["rid"] = encode(uuid.uuid4().hex)
        if weights:
            field = "cache_salt" if path == "/v1/messages" else "extra_key"
            own = member(request, field)
            keys = [cache_key(weights, each) for each in own] if isinstance(own, list) else cache_key(weights, own)
            changed[field] = encode(keys)
        return changed

    def own_path(self, path: str) -> str:
        """Replace the old names of two reports, which SGLang 1.0.2 has removed and training frameworks still use."""
        is_renamed = path.partition("?")[0] in {"/get_server_info", "/get_model_info"}
        return path.replace("get_", "", 1) if is_renamed and self._release else path  # /server_info has answered

    def bypasses_cache_key(self, request: Members) -> bool:
        """Detect media. SGLang caches their embeddings by content alone, until the next flush."""
        return self.has_media(request)

    def chosen_rank(self, request: Members, headers: Mapping[str, str]) -> int | None:
        """Also read SGLang's override header, its field, and that field's earlier name."""
        given = (
            headers.get("X-Override-Routed-Dp-Rank"),
            headers.get(RANK_HEADER),
            *(member(request, name) for name in ("routed_dp_rank", "data_parallel_rank")),
        )
        return rank_in(next((each for each in given if each is not None), None))

    def adapter_problem(
        self, tensors: Collection[str], settings: Mapping[str, Any] | None = None, base: Collection[str] = ()
    ) -> str:
        """Detect what SGLang accepts and then ignores, such as rsLoRA's scaling."""
        return common_problem(settings or {}, tensors) or sglang_problem(settings or {}, tensors, base)

    def select_rank(self, path: str, rank: int) -> Selection:
        """Set the field on /generate, which ignores the header."""
        return Selection({"routed_dp_rank": encode(rank)}) if path == "/generate" else super().select_rank(path, rank)

    def adapters(self, request: Members, path: str, headers: Mapping[str, str]) -> set[str]:
        """Follow SGLang's precedence: `model="base:adapter"` except on native routes, `lora_path`, the model's name."""
        del headers
        if path == _VERTEX:
            request = request | _vertex_parameters(request)
        model, paths = str(member(request, "model") or ""), member(request, "lora_path")
        adapter = self._adapter_in(model).strip()
        names = paths if paths and path in _NATIVE_ROUTES | {_VERTEX} else adapter or paths or model
        return {str(each or "") for each in (names if isinstance(names, list) else [names])}

    def select_adapter(self, request: Members, path: str, adapter: str) -> Selection:
        """Name the adapter in the field that this route reads. SGLang would otherwise use the base model."""
        if path in _READ_LORA_PATH:
            return Selection({"lora_path": encode(adapter)})
        if path in _READ_MODEL:
            return Selection({"model": encode(f"base:{adapter}")})
        if path == _VERTEX:
            parameters = _vertex_parameters(request) | {"lora_path": encode(adapter)}
            return Selection({"parameters": msgspec.Raw(assemble(parameters))})
        raise InvalidRequestError(f"SGLang ignores LoRA adapters on {path}: use /v1/chat/completions")

    def rename_adapters(self, request: Members, headers: Mapping[str, str], names: Mapping[str, str]) -> Selection:
        """Rename `lora_path`, and the part of `model` after the base model's name."""
        fields, paths, model = {}, member(request, "lora_path"), str(member(request, "model") or "")
        if isinstance(paths, list):
            fields["lora_path"] = encode([names.get(str(each), each) for each in paths])
        elif isinstance(paths, str) and paths in names:
            fields["lora_path"] = encode(names[paths])
        if (adapter := self._adapter_in(model)).strip() in names:
            fields["model"] = encode(model.removesuffix(adapter) + names[adapter.strip()])
        if (nested := _vertex_parameters(request)).keys() & {"lora_path", "model"}:
            inner = {name: value for name, value in nested.items() if name != "parameters"}
            fields["parameters"] = msgspec.Raw(assemble(nested | self.rename_adapters(inner, headers, names).fields))
        return Selection(fields)

    def _adapter_in(self, model: str) -> str:
        return model.removeprefix(self._served_name).partition(":")[2]


def _vertex_parameters(request: Members) -> Members:
    return members(request.get("parameters", b"")) or {}
