"""Serve the HTTP routes of vLLM, SGLang or a generic server from a modeled engine, and make some of the calls fail."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import msgspec

from patchswarm.daemon.engines import plugin_protocol as plugin

from .engine import RANKS, Engine, Generation, Witness, stream_of
from .faults import Fault, Faults
from .network import Call
from .rank import RankError
from .scenario import MODEL, RELOAD_PATH, Trouble
from .world import ROOT, World

_COMMANDS: Final = msgspec.json.Decoder(plugin.Command)
_GENERATION: Final = frozenset({"/generate", "/v1/completions", "/v1/score"})
_WITHOUT_WORKERS: Final = frozenset(
    {"/health", "/metrics", "/v1/loads", "/v1/models", "/model_info", "/get_world_size"}
)
_UNTRACED: Final = frozenset({"socket", "attempt", "name", "stream", "start_manifest", "max_bytes", "timeout_s"})
_LOADS: Final = frozenset({"Loaded", "Verify", "/load_lora_adapter", "/v1/load_lora_adapter"})
"""The calls with the gateway's load limit that may come outside a pause."""
_ADAPTER_S: Final = 0.2
_PAGE: Final = 64
"""SGLang counts its tokens in pages, and only every 15 steps, so the figure may stand still while it generates."""
_UNNOTICED_S: Final = 1.0
"""How long SGLang goes on with a request whose client has gone."""


class EngineApi:
    """The engine's port, which outlasts its processes. A call takes effect even if its caller has hung up."""

    def __init__(self, world: World, faults: Faults, name: str, witness: Witness) -> None:
        self.name = name
        self.engine: Engine | None = None
        self.commanded = asyncio.Event()
        """Set by each call that is no poll."""
        self.instead: dict[str, tuple[int, object]] = {}
        """These routes give this status and body, and do nothing."""
        self._calls: list[Call] = []
        self._world, self._faults, self._witness = world, faults, witness
        self._is_vllm = world.scenario.engine == "vllm"
        adapters = len(set(world.scenario.streams) - {MODEL})
        self._room = adapters and adapters + world.scenario.spare_adapters

    def kill(self) -> None:
        """End the engine's process."""
        if self.engine:
            self._world.note(self.name, "ends")
            self.engine.running.clear()
        self.engine = None
        for call in self._calls:
            call.abort()

    def accept(self, call: Call) -> None:
        """Take a call from the gateway."""
        world, loop, engine = self._world, self._world.loop, self.engine
        body = msgspec.json.decode(call.data or b"{}")
        if "seed" in body:
            self._witness.forwarded(body["seed"])
        if engine is None:
            call.abort()
            return
        self._calls = [each for each in (*self._calls, call) if each.is_open]
        message = body["names"][0] if "names" in body else body.get("kwargs", {}).get("message")
        command = _COMMANDS.decode(message) if message else None
        what = type(command).__name__ if command else body.get("method", call.path)
        is_poll = call.method == "GET" or what in {"Describe", "__dir__"} or call.path in _GENERATION
        fault, hang_s = self._faults.draw(Trouble.ENGINE_CALLS, self.name, what, is_poll=is_poll)
        if not is_poll:
            self.commanded.set()
        at_s = loop.now_s + 0.003 * world.random.random()
        if fault in {Fault.REFUSED, Fault.UNSENT}:
            loop.call_at(at_s, _fail, call, fault)
            return
        if fault is Fault.SLOW:
            at_s = engine.busy_until_s = max(at_s, engine.busy_until_s) + hang_s
            self._faults.hinder(at_s - loop.now_s)
        if call.path in _GENERATION:
            self._generate(engine, call, body)
            if fault in {Fault.FAILED, Fault.BROKEN}:
                loop.call_later(0.1, call.abort)
            return
        if call.path not in _WITHOUT_WORKERS:
            at_s = engine.busy_until_s = max(at_s, engine.busy_until_s) + self._duration_s(what, command)
        if not is_poll:
            engine.works_until_s = at_s
        if what in _LOADS:
            engine.loading_until_s = at_s

        def carry_out() -> None:
            if self.engine is not engine:
                return
            if engine.thawed is not None:
                engine.thawed.append(carry_out)
                return
            try:
                status, answer = self._plugin(engine, command) if command else self._route(engine, call, body)
            except RankError as error:
                status, answer = 400 if "lora" in what or not self._is_vllm else 500, str(error)
            if not is_poll:
                fields = (msgspec.structs.asdict(command) if command else body).items()
                given = "".join(f" {name}={value}" for name, value in fields if value and name not in _UNTRACED)
                world.note(self.name, f"{what}{given} {call.query} -> {status} {answer or ''}")
                self._witness.changed()
            if fault:
                self._faults.hinder(hang_s if fault is Fault.UNANSWERED else 0)
            if fault is Fault.UNANSWERED:
                loop.call_later(hang_s, call.answer, status, answer)
            elif fault in {Fault.FAILED, Fault.BROKEN}:
                _fail(call, fault)
            else:
                if status == 200 and call.is_open and _is_idle_flush(engine, call):
                    self._witness.flushed()
                call.answer(status, answer)

        loop.call_at(at_s, carry_out)

    def _duration_s(self, what: str, command: plugin.Command | None) -> float:
        is_checked = isinstance(command, plugin.Commit) and command.check and not command.sampled
        if is_checked or what in {"Reload", "reload_weights", "/update_weights_from_disk", RELOAD_PATH}:
            return self._world.scenario.reload_s
        if what.endswith("/load_lora_adapter"):
            return _ADAPTER_S
        return 0.05 if command and what != "Describe" else 0.0

    def _generate(self, engine: Engine, call: Call, body: dict[str, Any]) -> None:
        adapter = body.get("lora_path") or body.get("model", "").rpartition(":")[2]
        generation = Generation(
            call,
            name=body.get("rid") or f"cmpl-{call.request_headers.get('X-Request-Id')}-0",
            request=body.get("seed"),
            adapter=adapter[-1] if isinstance(adapter, list) else adapter,
            cache_key=body.get("cache_salt") or body.get("extra_key", ""),
            length=body.get("max_tokens", 1),
            streamed=body.get("stream", False),
        )
        delay_s = 0.0 if self._is_vllm else _UNNOTICED_S
        call.on_hang_up = lambda: self._world.loop.call_later(delay_s, engine.abort, lambda each: each is generation)
        engine.submit(generation)

    def _plugin(self, engine: Engine, command: plugin.Command) -> tuple[int, object]:
        if not self._world.scenario.plugin:
            return 400, "unknown action"
        if isinstance(command, plugin.Reload):
            self._witness.reloading(self._world.at(command.path))
        elif isinstance(command, plugin.Commit):
            self._witness.writing()
        replies = [rank.handle(command) for rank in engine.ranks]
        if self._is_vllm:
            return 200, {"results": msgspec.to_builtins(replies)}
        return 200, {"message": msgspec.json.encode(replies).decode()}

    def _route(self, engine: Engine, call: Call, body: dict[str, Any]) -> tuple[int, object]:
        """The two engines' routes have different names, except for those that mean the same."""
        match call.path:
            case path if path in self.instead:
                return self.instead[path]
            case "/weight_info" | "/model_info":
                return 200, {"weight_version": engine.label, "model_path": engine.path}
            case "/is_sleeping" | "/is_paused":
                return 200, {call.path[1:]: engine.paused or engine.asleep}
            case "/metrics":
                awake = f'vllm:engine_sleep_state{{sleep_state="awake"}} {float(not engine.asleep)}\n'
                load = f"vllm:num_requests_running {len(engine.running)}\nvllm:generation_tokens_total {engine.tokens}"
                return 200, awake + load
            case "/v1/loads":
                running = len(engine.running) if engine.stalled_s is None else 0  # it does not await its detokenizer
                return 200, {
                    "loads": [{"num_running_reqs": running, "num_used_tokens": engine.tokens // _PAGE * _PAGE}]
                }
            case "/server_info" if self._room:
                return 200, {
                    "max_host_loras": self._room,
                    "vllm_config": {"lora_config": {"max_cpu_loras": self._room}},
                }
            case "/health" | "/server_info" | "/reset_encoder_cache":
                pass
            case "/get_world_size":
                return 200, {"world_size": RANKS}
            case "/v1/models":
                adapters = [
                    {"id": name, "root": path, "parent": "base"} for name, path in self._adapter_paths(engine).items()
                ]
                return 200, {"data": [{"id": "base", "root": f"{ROOT}/start"}, *adapters]}
            case "/collective_rpc" if body["method"] == "__dir__":
                return 200, {"results": [[plugin.METHOD] * self._world.scenario.plugin] * RANKS}
            case "/collective_rpc" if body["method"] == "list_loras":
                return 200, {"results": [str(set(engine.numbers))] * RANKS}
            case "/collective_rpc" if body["method"] == "remove_lora":
                if engine.numbers.pop(body["kwargs"]["lora_id"], "") in engine.adapters:
                    raise AssertionError("the workers have lost an adapter that still has its name")
                return 200, {"results": ["True"] * RANKS}
            case "/collective_rpc":
                self._reload(engine, body["kwargs"]["weights_path"])
                return 200, {"results": [None] * RANKS}
            case "/update_weights_from_disk":
                engine.abort(lambda _each: body["abort_all_requests"])
                self._reload(engine, body["model_path"])
                engine.label, engine.path = body["weight_version"], body["model_path"]
                return 200, {"success": True}
            case path if path == RELOAD_PATH:
                self._reload(engine, body["model_path"])
                engine.cache.clear()
                return 200, {"weight_version": body["weight_version"]}
            case "/update_weight_version":
                engine.label = body["new_version"]
            case "/pause":
                engine.paused, engine.pauses = True, engine.pauses + 1
                if "clear_cache=false" not in call.query:
                    engine.retract()
                    engine.cache.clear()
            case "/pause_generation":
                engine.paused, engine.pauses = True, engine.pauses + 1
                if body["mode"] == "retract":
                    engine.retract()
            case "/resume" | "/continue_generation":
                if engine.paused:
                    self._witness.resuming()
                    engine.resumed_s = self._world.loop.now_s
                engine.paused = False
            case "/reset_prefix_cache" | "/flush_cache":
                if "reset_running_requests" in call.query:
                    engine.retract()
                if "timeout" in call.query and not engine.paused:
                    engine.abort(lambda each: not each.call.is_open)  # they end within that time
                if any(each.prefix for each in engine.running):
                    return 200 if self._is_vllm else 400, {"success": False}
                engine.cache.clear()
            case "/abort_requests":
                engine.abort(lambda each: not body or each.name in body["request_ids"])
            case "/abort_request":
                engine.abort(lambda each: body.get("abort_all") or each.name == body["rid"])
            case "/v1/load_lora_adapter" | "/load_lora_adapter":
                if body["lora_name"] in engine.adapters and not body.get("load_inplace"):
                    return 400, "the adapter has already been loaded"
                self._witness.reloading(self._world.at(body["lora_path"]))
                if len(engine.adapters) >= self._room:
                    raise AssertionError(f"the engine has no room for more than {list(engine.adapters)}")
                engine.adapters[body["lora_name"]] = tuple(rank.read(body["lora_path"]) for rank in engine.ranks)
                if self._is_vllm:
                    if len(engine.numbers) >= self._room and engine.numbers.pop(min(engine.numbers)) in engine.adapters:
                        raise AssertionError("the workers have dropped an adapter that still has its name")
                    engine.loaded_adapters += 1
                    engine.numbers[engine.loaded_adapters] = body["lora_name"]
                return 200, {"success": True, "loaded_adapters": self._adapter_paths(engine)}
            case "/v1/unload_lora_adapter":
                if engine.adapters.pop(body["lora_name"], None) is None:
                    return 404, "no such adapter"
            case "/unload_lora_adapter":
                if engine.adapters.pop(body["lora_name"], None) is None:
                    return 400, "no such adapter"
                # SGLang keys its cache by an ID that is new with each load.
                engine.cache = {key: used for key, used in engine.cache.items() if key[0] != body["lora_name"]}
            case _:
                raise NotImplementedError(f"the modeled engine has no route {call.path}")
        return 200, {}

    def _reload(self, engine: Engine, path: str) -> None:
        self._witness.reloading(self._world.at(path))
        for rank in engine.ranks:
            rank.reload(path)

    def _adapter_paths(self, engine: Engine) -> dict[str, str]:
        return {
            name: self._world.versions[stream_of(name)][held[0].number].path for name, held in engine.adapters.items()
        }


def _is_idle_flush(engine: Engine, call: Call) -> bool:
    """The flush in SGLang's retraction has no query. It does not count, because it is allowed to fail."""
    is_idle = not any(each.request is not None and each.call.is_open for each in engine.running)
    return is_idle and call.path in {"/reset_prefix_cache", "/flush_cache"} and bool(call.query)


def _fail(call: Call, fault: Fault) -> None:
    if fault in {Fault.REFUSED, Fault.FAILED}:
        call.answer(500, {"error": {"message": "an injected error"}})
    else:
        call.abort()
