"""A stand-in for vLLM with fault injection. tests/engines/test_contract.py runs against it and the real engine."""

import asyncio
import json
from typing import Any

import msgspec
from aiohttp import web
from daemon.gateway.drivers.contract_engine import ContractEngine, read_weights

from patchswarm.daemon.engines.plugin_protocol import METHOD


class ContractVllm(ContractEngine):
    kind = "vllm"
    boot_label = None
    worker_routes = ("/collective_rpc",)
    replicas = 1
    parallel = None
    """The data-parallel settings, if there are replicas."""
    world = 2
    """The ranks of one replica."""
    config = None
    """Other parts of the engine's config."""
    api_servers = 1
    """They take aborts in turn, and the last one has all requests."""
    device = "cpu"
    extensible_cache = False
    sleeping = False
    workers = ()
    """The plugin's workers for each replica's two ranks, if the test installs them."""
    silent_after = None
    """From this command on, one worker never answers."""

    def routes(self, app: web.Application) -> None:
        app.router.add_post("/pause", self.pause)
        app.router.add_post("/resume", self.resume)
        app.router.add_post("/abort_requests", self.abort_requests)
        app.router.add_get("/is_paused", self.is_paused)
        app.router.add_get("/is_sleeping", self.is_sleeping)
        app.router.add_get("/metrics", self.metrics)
        app.router.add_post("/collective_rpc", self.collective_rpc)
        app.router.add_post("/update_weight_version", self.update_weight_version)
        app.router.add_get("/weight_info", self.weight_info)
        app.router.add_post("/reset_prefix_cache", self.reset_prefix_cache)
        app.router.add_post("/reset_encoder_cache", self.reset_encoder_cache)
        app.router.add_post("/v1/load_lora_adapter", self.load_lora_adapter)
        app.router.add_post("/v1/unload_lora_adapter", self.unload_lora_adapter)
        self.loaded: dict[str, int] = {}
        self.in_workers: dict[int, str] = {}
        """The adapters' names by number. Unloading a name leaves the adapter here."""
        app.router.add_get("/v1/models", self.models)
        app.router.add_post("/v1/completions", self.completions)
        app.router.add_get("/server_info", self.server_info)
        app.router.add_get("/get_world_size", self.world_size)
        for path in ("/v1/chat/completions", "/invocations", "/inference/v1/generate"):
            app.router.add_post(path, self.cached("choices", "cache_salt"))
        app.router.add_post("/v1/responses", self.cached("output", "cache_salt", {"type": "response.incomplete"}))
        app.router.add_post("/v1/messages", self.cached("content", "cache_salt", {"type": "message_delta"}))

    def needs_key(self, path: str) -> bool:
        return path.startswith(("/v1", "/inference"))

    async def server_info(self, request: web.Request) -> web.StreamResponse:
        if request.query.get("config_format") == "json":
            cache = {"enable_extensible_kv_cache": self.extensible_cache}
            lora = {"max_cpu_loras": self.adapter_room, "max_lora_rank": self.max_lora_rank}
            config = {"parallel_config": self.parallel, "cache_config": cache, "lora_config": lora}
            config |= self.config or {}
            return web.json_response({"vllm_config": config})
        return web.json_response({"vllm_config": f"quantization=None, device_config={self.device}"})

    async def world_size(self, request: web.Request) -> web.StreamResponse:
        replicas = 1 if request.query.get("include_dp") == "false" else self.replicas
        return web.json_response({"world_size": self.world * replicas})

    async def is_sleeping(self, _request: web.Request) -> web.StreamResponse:
        return web.json_response({"is_sleeping": self.paused or self.sleeping})

    async def metrics(self, _request: web.Request) -> web.StreamResponse:
        labels = 'engine="0",model_name="model",sleep_state="awake"'
        return web.Response(text=f"vllm:engine_sleep_state{{{labels}}} {float(not self.sleeping)}\n")

    async def _body(self, request: web.Request) -> dict[str, Any]:
        body = json.loads(await request.text() or "{}")
        self.calls.append((request.path, body or dict(request.query)))
        return body

    @staticmethod
    def _error(message: str, status: int = 400, kind: str = "InvalidUserInput") -> web.Response:
        return web.json_response(
            {"error": {"message": message, "type": kind, "param": None, "code": status}}, status=status
        )

    async def pause(self, request: web.Request) -> web.StreamResponse:
        await self._body(request)
        mode = request.query.get("mode", "abort")
        if mode not in {"abort", "wait", "keep"}:
            return web.json_response({"detail": "mode: Input should be 'abort', 'wait' or 'keep'"}, status=422)
        if await self.fault(request.path) == "refuse":
            return web.json_response({"error": "Failed to pause generation: …"}, status=500)
        if mode == "wait":
            await self.until(lambda: not self.running)
        self.paused = True
        if request.query.get("clear_cache") != "false":
            self.cache.clear()
        if mode == "abort":
            self.aborted += list(self.running)
        await self.tell()
        return web.json_response({"status": "paused"})

    async def resume(self, request: web.Request) -> web.StreamResponse:
        await self._body(request)
        self.paused = False
        await self.tell()
        return web.json_response({"status": "resumed"})

    async def abort_requests(self, request: web.Request) -> web.StreamResponse:
        named = (await self._body(request)).get("request_ids")
        if self.count(request.path) % self.api_servers == 0:
            self.aborted += named or list(self.running)
        await self.tell()
        return web.json_response({"status": "aborted"})

    async def is_paused(self, _request: web.Request) -> web.StreamResponse:
        return web.json_response({"is_paused": self.paused})

    async def collective_rpc(self, request: web.Request) -> web.StreamResponse:
        body = await self._body(request)
        if body.get("method") == "__dir__":
            return web.json_response({"results": [["worker", METHOD]] * len(self.workers) or [["worker"]] * 2})
        if body.get("method") == METHOD:
            if self.silent_after is not None and self.silent_after in body["kwargs"]["message"]:
                self.silent_after = ""
                await asyncio.Event().wait()
            replies = [worker.handle(**body["kwargs"]) for worker in self.workers]
            return web.json_response({"results": msgspec.to_builtins(replies)})
        if body.get("method") == "list_loras":
            return web.json_response({"results": [str(set(self.in_workers))] * 2})
        if body.get("method") == "remove_lora":
            return web.json_response({"results": [str(bool(self.in_workers.pop(body["kwargs"]["lora_id"], "")))] * 2})
        if body.get("method") is None:
            return web.json_response({"detail": "Missing 'method' in request body"}, status=400)
        fault = await self.fault(request.path)
        if fault == "refuse":
            return self._error("EngineCore encountered an issue.", 500, "InternalServerError")
        if fault == "no_workers":
            return web.json_response({"results": []})
        assert body["method"] == "reload_weights"
        assert body["kwargs"]["is_checkpoint_format"] is True
        self.weights = read_weights(body["kwargs"]["weights_path"])
        return web.json_response({"results": [None, None]})

    async def update_weight_version(self, request: web.Request) -> web.StreamResponse:
        body = await self._body(request)
        if await self.fault(request.path) != "no_label":
            self.label = body["new_version"]
        return web.json_response({"success": True, "new_version": body["new_version"]})

    async def weight_info(self, request: web.Request) -> web.StreamResponse:
        if await self.fault(request.path) == "garbage":
            return self.garbage()
        return web.json_response({"weight_version": self.label})

    async def reset_prefix_cache(self, request: web.Request) -> web.StreamResponse:
        await self._body(request)
        held = self.running and request.query.get("reset_running_requests", "false") != "true"
        if not held:
            self.cache.clear()
        return web.json_response({"success": not held})

    async def reset_encoder_cache(self, request: web.Request) -> web.StreamResponse:
        await self._body(request)
        return web.Response(status=404 if await self.fault(request.path) == "refuse" else 200)

    async def load_lora_adapter(self, request: web.Request) -> web.StreamResponse:
        body = await self._body(request)
        name = body["lora_name"]
        if name in self.adapters and not body.get("load_inplace", False):
            return self._error(
                f"The lora adapter '{name}' has already been loaded. If you want to load the adapter in place, "
                "set 'load_inplace' to True."
            )
        if await self.fault(request.path) == "refuse":
            return self._error(f"No adapter found for {body['lora_path']}", 404, "NotFoundError")
        self.loaded[body["lora_path"]] = read_weights(body["lora_path"])
        if name not in self.adapters:
            self.in_workers[self.count(request.path)] = name
        self.adapters[name] = body["lora_path"]
        return web.Response(text=f"Success: LoRA adapter '{name}' added successfully.")

    async def unload_lora_adapter(self, request: web.Request) -> web.StreamResponse:
        name = (await self._body(request))["lora_name"]
        if self.adapters.pop(name, None) is None:
            return self._error(f"The lora adapter '{name}' cannot be found.", 404, "NotFoundError")
        return web.Response(text=f"Success: LoRA adapter '{name}' removed successfully.")

    async def models(self, _request: web.Request) -> web.StreamResponse:
        cards = [{"id": "model", "object": "model", "root": str(self.model), "parent": None}]
        cards += [{"id": k, "object": "model", "root": v, "parent": "model"} for k, v in self.adapters.items()]
        return web.json_response({"object": "list", "data": cards})

    async def completions(self, request: web.Request) -> web.StreamResponse:
        body = json.loads(await request.text())
        self.remember(request, body)
        if body.get("cache_salt") == "":
            return self._error("Parameter 'cache_salt' must be a non-empty string if provided.")
        if len(body.get("cache_salt", "")) > 128:
            return self._error("Parameter 'cache_salt' must be at most 128 characters")
        name = request.headers.get("X-Request-Id")
        rid = f"cmpl-{name}-0" if name else f"cmpl-{len(self.generated)}"
        count = body.get("max_tokens", 16)
        adapter = self.adapters.get(body.get("model", ""))
        head = {"id": rid, "object": "text_completion", "created": 1, "model": body.get("model", "model")}
        if body.get("stream"):
            response = await self.sse(request)
            made = 0
            async for token in self.tokens(rid, count):
                made += 1
                reason = "length" if made == count else None
                choice = {"index": 0, "text": f"{token} ", "logprobs": None, "finish_reason": reason}
                await self.event(response, {**head, "choices": [choice]})
            if rid in self.aborted:
                await self.event(response, {**head, "choices": [{"index": 0, "text": "", "finish_reason": "abort"}]})
            await self.event(response, "[DONE]")
            await response.write_eof()
            return response
        made_tokens = [token async for token in self.tokens(rid, count)]
        if adapter is not None:
            made_tokens = [self.loaded.get(adapter) or read_weights(adapter)] * count
        text = "".join(f"{each} " for each in made_tokens)
        reason = "abort" if rid in self.aborted else "length"
        choice = {"index": 0, "text": text, "logprobs": None, "finish_reason": reason}
        usage = {"prompt_tokens": 3, "completion_tokens": count, "total_tokens": 3 + count}
        return web.json_response({**head, "choices": [choice], "usage": usage})
