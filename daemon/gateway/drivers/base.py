"""Define the engine driver interface and its HTTP client."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, Self

import aiohttp
import msgspec

from ....protocol.text import shorten
from ...engines.plugin_protocol import Command, Describe, ErrorKind, Reply, decisive_failure
from ...engines.probe_log import marked
from ...engines.refused_options import refusal
from ...errors import DaemonError, Exit, UnreachableError
from ...ipc.actual_settings import ActualSettings
from ..errors import InvalidRequestError
from ..response_stamp import Members, encode
from ..version_policy import Applied
from .limits import EngineLimits, Work, work_of
from .routes import Routes

CONTROL_S: Final = 30.0
"""Longest wait for a call that the engine's HTTP server answers without its workers."""
PROBE_S: Final = 5.0
_REVEAL_S: Final = 120.0
MAX_ANSWER_BYTES: Final = 32 * 1024 * 1024
"""The checksums of 64 ranks with 3,000 tensors each take half of this."""
MAX_SAID: Final = 600
MAX_SALT: Final = 128
"""The longest `cache_salt` that vLLM accepts."""
NO_PLUGIN: Final = "the engine does not have the patchswarm plugin"
RANK_HEADER: Final = "X-Data-Parallel-Rank"
_MEDIA_FIELDS: Final = ("image_data", "video_data", "audio_data", "features", "content_parts")
_MEDIA_PART: Final = re.compile(
    rb'"(?:type"\s*:\s*"(?:input_)?(?:image|video|audio)|(?:(?:image|video|audio)_(?:url|embeds)|input_audio)"\s*:)'
)
"""Quotes inside a JSON string are escaped, so a prompt's text never matches. vLLM also takes parts without a type."""


class EngineError(DaemonError):
    """An engine command failed."""

    remedy = "see the engine's log"
    exit = Exit.REFUSED


class EngineGoneError(EngineError, UnreachableError):
    """The engine is unreachable, or the connection broke."""

    remedy = "check that the engine is running at this address"
    exit = Exit.NOT_RUNNING


class EngineHungError(EngineError):
    """The engine did not answer in time."""

    exit = Exit.TIMEOUT


class EngineRefusedError(EngineError):
    """The engine answered with an error."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status
        self.unauthorized = status in {401, 403}
        self.failed = status >= 500 and status != 501
        """Whether the engine failed while handling the call, as opposed to not supporting it."""


class EngineAnswerError(EngineError):
    """The engine sent an invalid response or reported the wrong weights."""


class FilesDifferError(EngineAnswerError):
    """After a delta, the engine and the version's files disagree. Either may be damaged."""


class RestartNeededError(EngineAnswerError):
    """The engine can serve a version only if it starts on it. A worker may find that before or after the write."""

    remedy = "restart the engine"


class UpdatesForbiddenError(EngineAnswerError):
    """The engine takes no update, and would take none after a restart with the same options."""


@dataclass(frozen=True, slots=True)
class Condition:
    """Whether an engine can work, and what its workers report."""

    paused: bool = False
    asleep: bool = False
    """It has released its memory."""
    workers: tuple[Reply, ...] = ()
    """Empty without the plugin."""


@dataclass(frozen=True, slots=True)
class Load:
    """Weights to load: the directory of one version, leased for as long as the load takes."""

    stream: str
    path: str
    applied: Applied
    """The version that the engine holds after the load."""
    before: Applied | None
    """The version that the engine holds now, if known."""
    adapter: str = ""
    """The name of the LoRA adapter to load, or "" for the model's own weights."""
    idle: bool = False
    """Whether every request that went through the gateway has ended."""
    keep_cache: bool = False
    """Whether sessions will go on using the prefixes that are cached."""
    on_demand: bool = False
    """Whether the host rebuilds its files on demand, so that the workers prepare for relative deltas."""
    relative: bool = False
    """Whether a relative delta is tried."""
    after_doubts: tuple[str, ...] = ()
    """The doubts about `before` that are known not to affect the engine's weights."""


@dataclass(frozen=True, slots=True)
class Running:
    """The version label and path that an engine reports, or None if it does not."""

    label: str | None
    path: str | None

    def require(self, engine: str, load: Load) -> None:
        """Raise EngineAnswerError unless the label is that of a load."""
        if self.label != str(version := load.applied.version):
            raise EngineAnswerError(f"{engine} reports version {self.label!r} after loading version {version}")


@dataclass(frozen=True, slots=True)
class Selection:
    """The body fields and headers that make a request use an adapter or a rank."""

    fields: Members = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class AdapterLimits:
    """An engine's limits on adapters. None means that the engine does not report that limit."""

    rank: int | None = None
    count: int | None = None
    """How many adapters the engine keeps in memory."""
    flag: str = "limit on adapters"
    """The option that sets `count`."""


class Engine(Protocol):
    """One running engine. Every method raises EngineError. The defaults suit a server that lacks a feature."""

    name: str
    routes: Routes
    limits: EngineLimits
    loads: bool
    """Whether the engine can load new weights."""
    pauses: bool
    """Whether requests can stay in the engine during an update."""
    renamed: tuple[str, str] | None = None
    """The original and the current served model name, if a reload has changed it."""
    ranks: int = 1
    """How many data-parallel ranks a request can choose from."""
    device_kind: str = ""
    """The workers' kind of device. Without the plugin, it is only the reported type, such as "cuda"."""

    async def pause(self, *, idle: bool, keep_cache: bool = False) -> None:
        """Stop generating. `idle`: requests were drained. `keep_cache`: running requests need no new prefill."""

    async def has_kept_pause(self) -> bool:
        """After a pause, return whether the engine is still paused. Return True if it cannot report that."""
        return True

    def may_hide_restart(self, from_s: float, until_s: float) -> bool:
        """Return whether a restart between these monotonic times could have escaped the last poll."""
        del from_s, until_s
        return False

    async def retract(self) -> None:
        """Stop generating, and discard all KV caches. Running requests are prefilled again after `resume`."""

    async def abort_ids(self, ids: Collection[str]) -> None:
        """Abort the requests that have these IDs in the engine."""
        del ids

    async def abort_all(self) -> None:
        """End every running request. Each gets the tokens that it has so far."""

    async def flush(self) -> None:
        """Empty the prefix cache of an idle engine."""

    async def reloads_with_cache(self) -> bool:
        """Return whether the engine has room to reload weights while it keeps its KV cache."""
        return True

    async def drop_embeddings(self) -> None:
        """Empty a paused engine's cache of media embeddings, which no running request may be using."""
        return

    async def load(self, load: Load, *, full: bool) -> None:
        """Load a whole version. `full` also aborts running requests and clears caches."""

    async def confirm(self, load: Load) -> None:
        """Raise EngineAnswerError unless the engine reports these weights."""

    async def set_version(self, version: int) -> None:
        """Set the version that the engine reports."""

    async def resume(self) -> None:
        """Resume generation."""

    async def running(self) -> Running:
        """Return the version and path that the engine reports."""

    async def condition(self) -> Condition:
        """Return whether the engine is awake. Raises EngineError for a set-up that no gateway can update."""
        return Condition()

    async def actual_settings(self) -> ActualSettings:
        """Return the settings that change the engine's results, as far as it reveals them."""
        return ActualSettings(self.name)

    async def base_model(self) -> str:
        """Return the folder or repository that the engine started with, or "" if unknown."""
        return ""

    async def probe_plugin(self) -> str:
        """Warm up the plugin and return "", or return why it cannot be used."""
        return NO_PLUGIN

    async def call_plugin(self, command: Command) -> list[Reply]:
        """Run a command on every worker. Raises EngineAnswerError if one of them fails."""
        del command
        raise EngineAnswerError(NO_PLUGIN)

    async def reload_problem(self, tensors: Collection[str]) -> str:
        """Return why reloading these tensors without the plugin would corrupt the model, or ""."""
        del tensors
        return ""

    def adapter_problem(
        self, tensors: Collection[str], settings: Mapping[str, Any] | None = None, base: Collection[str] = ()
    ) -> str:
        """Return why the engine would serve an adapter wrongly and what to change, or "". `base` may be unknown."""
        del tensors, settings, base
        return ""

    async def adapter_path(self, name: str) -> str | None:
        """Return the folder that an adapter was loaded from, or None if the engine does not have it."""
        return (await self.adapter_paths()).get(name)

    async def adapter_paths(self) -> dict[str, str]:
        """Return the folders of the engine's adapters, by name."""
        return {}

    async def base_names(self) -> list[str]:
        """Return the names under which the model itself is served."""
        return []

    async def adapter_limits(self) -> AdapterLimits:
        """Return the engine's limits on adapters."""
        return AdapterLimits()

    async def unload_adapter(self, name: str) -> None:
        """Free an adapter that no request uses. It is no error if the engine does not have it."""
        del name

    async def abort(self, request: Members) -> None:
        """Abort the request with this body, whose connection is already closed. For vLLM, that is enough."""
        del request

    async def call(self, method: str, path: str, body: object = None, *, timeout_s: float = CONTROL_S) -> Any:
        """Send one request with the gateway's key, and return its JSON or text."""

    def prepare(self, request: Members, weights: list[Applied], path: str = "") -> Members:
        """Return the request with an ID to abort it by, and a prefix cache key for these weights."""

    def own_path(self, path: str) -> str:
        """Return the engine's path for a request's path, which may include a query. They differ for renamed routes."""
        return path

    def bypasses_cache_key(self, request: Members) -> bool:
        """Return whether a request fills a cache that the key from `prepare` does not separate."""
        del request
        return False

    def has_media(self, request: Members) -> bool:
        """Return whether a request has an image, a video or audio."""
        if any(bytes(request.get(name, b"null")) != b"null" for name in _MEDIA_FIELDS):
            return True
        return any(_MEDIA_PART.search(request[name]) for name in ("messages", "input") if name in request)

    def chosen_rank(self, request: Members, headers: Mapping[str, str]) -> int | None:
        """Return the data-parallel rank that the client asks for: None if it names none, and -1 if it is malformed."""
        del request
        return rank_in(headers.get(RANK_HEADER))

    def select_rank(self, path: str, rank: int) -> Selection:
        """Return the fields and headers that make this route use a data-parallel rank."""
        del path
        return Selection(headers={RANK_HEADER: str(rank)})

    def adapters(self, request: Members, path: str, headers: Mapping[str, str]) -> set[str]:
        """Return the names that a request may select a LoRA adapter by, one for each distinct batch item."""
        del path, headers
        return {str(member(request, "model") or "")}

    def select_adapter(self, request: Members, path: str, adapter: str) -> Selection:
        """Return the fields and headers that make this route use `adapter`. Raises InvalidRequestError if none do."""
        del request, path, adapter
        return Selection()

    def rename_adapters(self, request: Members, headers: Mapping[str, str], names: Mapping[str, str]) -> Selection:
        """Return the fields and headers that rename a request's adapters according to `names`."""
        del headers
        model = member(request, "model")
        return Selection({"model": encode(names[model])} if isinstance(model, str) and model in names else {})

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *_: object) -> None: ...


def _message(answer: str) -> str:
    """Return the message in an engine's error response, or else the whole response."""
    found: object = answer
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        found = msgspec.json.decode(answer)
    while isinstance(found, dict):
        found = next(filter(None, map(found.get, ("error", "error_message", "message", "detail"))), None)
    return found if isinstance(found, str) else answer


def cache_key(weights: list[Applied], own: str | None) -> str:
    """Combine the weights' identity with the client's own key, in at most MAX_SALT characters."""
    versions = ".".join(f"{each.epoch}.{each.version}.{each.manifest[:8]}{each.salt}" for each in weights)
    key = f"wv{versions};{own or ''}"
    return key if len(key) <= MAX_SALT else f"wv{hashlib.sha256(key.encode()).hexdigest()}"


def member(request: Members, name: str) -> Any:
    """Decode one field of a request, or return None if it is absent. Raises InvalidRequestError."""
    try:
        return msgspec.json.decode(request[name]) if name in request else None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequestError(f"{name}: {error}") from None


def rank_in(value: object) -> int | None:
    """Parse the rank in a header or a field. Return None if `value` is None, and -1 if it is malformed."""
    if value is None:
        return None
    return int(str(value)) if re.fullmatch("[0-9]{1,9}", str(value)) else -1


def checked_replies(results: object) -> list[Reply]:
    """Decode the workers' replies. Raises EngineAnswerError if there are none or one is a failure."""
    try:
        replies = msgspec.convert(results, list[Reply])
    except msgspec.ValidationError as error:
        raise EngineAnswerError(f"the plugin sent an invalid reply ({error})") from None
    if not replies:
        raise EngineAnswerError("no worker replied")
    if (rank := decisive_failure(replies)) is None:
        return replies
    if replies[rank].failure == ErrorKind.UPDATES_FORBIDDEN:
        raise UpdatesForbiddenError(replies[rank].error)
    if replies[rank].failure == ErrorKind.RESTART_NEEDED:
        raise RestartNeededError(replies[rank].error)
    kind = FilesDifferError if replies[rank].failure == ErrorKind.FILES_DIFFER else EngineAnswerError
    raise kind(f"rank {rank}: {replies[rank].error}")


class HttpEngine(Engine):
    """Base class of the drivers: an HTTP client with timeouts that raises EngineError.

    `keys` are bearer tokens for the gateway's own calls. They are tried in turn, because SGLang accepts only its
    admin key on some routes and only its API key on others.
    """

    name = "engine"
    key_hint = "pass the engine's key with --engine-key-file or $PATCHSWARM_ENGINE_KEY"

    def __init__(self, url: str, *, load_timeout_s: float, keys: tuple[str, ...] = ()) -> None:
        self._url = url.rstrip("/")
        self.limits = EngineLimits(load_timeout_s)
        self._keys = keys
        self._accepted: dict[str, str] = {}
        self._session: aiohttp.ClientSession | None = None
        self._has_plugin: bool | None = None
        """None until the engine has been probed, and after a failed connection: it may have restarted."""

    async def __aenter__(self) -> Self:
        # Each command has its own connection: one that the engine closed meanwhile is no failed load.
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True))
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._session is not None
        await self._session.close()

    async def call(self, method: str, path: str, body: object = None, *, timeout_s: float | Work = CONTROL_S) -> Any:
        """Send one request and return its JSON or text. Raises EngineError for any status but 2xx.

        The time limit is either a number of seconds or a kind of `Work`, which `limits` tracks.
        """
        what, began_s = f"{self.name} at {self._url}: {method} {path.partition('?')[0]}", time.monotonic()
        is_tracked = isinstance(timeout_s, Work)
        if not (is_tracked and self.limits.stopped):
            with contextlib.suppress(TimeoutError):
                async with (
                    self.limits.waiting(what, timeout_s) if isinstance(timeout_s, Work) else asyncio.timeout(timeout_s)
                ):
                    return await self._try_keys(what, method, path, body)
        if is_tracked and self.limits.stopped:
            raise EngineGoneError(self.limits.stopped, remedy="")
        raise EngineHungError(f"{what} did not answer within {time.monotonic() - began_s:.0f} s")

    async def _post_each(self, path: str, bodies: Iterable[object]) -> None:
        """Send these requests concurrently. Raise the first failure only after all have ended."""
        for outcome in await asyncio.gather(
            *(self.call("POST", path, each) for each in bodies), return_exceptions=True
        ):
            if isinstance(outcome, BaseException):
                raise outcome

    async def _try_keys(self, what: str, method: str, path: str, body: object) -> Any:
        for key in sorted(self._keys, key=lambda key: key != self._accepted.get(path)) or [""]:
            try:
                answer = await self._send(what, method, path, body, key)
            except EngineRefusedError as error:
                if not error.unauthorized:
                    raise
                refused = error
            else:
                self._accepted[path] = key
                return answer
        raise EngineRefusedError(f"{refused}; {self.key_hint}", refused.status)

    async def optional_table(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Like `table`, but return {} if this engine does not support the call. /server_info may also fail."""
        try:
            return await self.table(method, path, body)
        except EngineRefusedError as error:
            if error.unauthorized or (error.failed and not path.startswith("/server_info")):
                raise
            return {}

    async def _revealed(self, path: str) -> dict[str, Any]:
        """GET a JSON object, or return {} if the engine lacks the route.

        A slow answer does not count against its health.
        """
        try:
            return await self.table("GET", path, timeout_s=_REVEAL_S)
        except EngineRefusedError as error:
            if error.status not in {404, 405, 501}:
                raise
            return {}

    async def _send(self, what: str, method: str, path: str, body: object, key: str) -> Any:
        assert self._session is not None, "enter the engine's context first"
        data = None if body is None else msgspec.json.encode(body)
        headers = {} if data is None else {"Content-Type": "application/json"}
        if key:
            headers["Authorization"] = f"Bearer {key}"
        try:
            async with self._session.request(
                method, self._url + path, data=data, headers=headers, timeout=aiohttp.ClientTimeout()
            ) as response:
                answer = bytearray(await response.content.read(MAX_ANSWER_BYTES))
                while chunk := await response.content.read(MAX_ANSWER_BYTES):
                    answer += chunk
                    if len(answer) > MAX_ANSWER_BYTES:
                        raise EngineAnswerError(f"{what} answered more than {MAX_ANSWER_BYTES} bytes")
        except (aiohttp.ClientError, OSError) as error:
            self._has_plugin = None
            raise EngineGoneError(f"{what}: no answer ({error})") from None
        if not 200 <= response.status < 300:
            for secret in self._keys:
                answer = answer.replace(secret.encode(), b"[key]")
            said = shorten(" ".join(_message(answer.decode(errors="replace")).split()), MAX_SAID)
            raise EngineRefusedError(f"{what} answered {response.status}: {said or 'no reason'}", response.status)
        try:
            return msgspec.json.decode(answer)
        except msgspec.DecodeError:
            return answer.decode(errors="replace")

    async def table(
        self, method: str, path: str, body: object = None, *, timeout_s: float | Work = Work.STEP
    ) -> dict[str, Any]:
        """As `call`, for answers that are JSON objects. Raises EngineAnswerError for any other."""
        answer = await self.call(method, path, body, timeout_s=timeout_s)
        if not isinstance(answer, dict):
            raise EngineAnswerError(
                f"{self.name} at {self._url}: {method} {path} answered {str(answer)[:MAX_SAID]!r}, not a JSON object"
            )
        return answer

    async def adapter_paths(self) -> dict[str, str]:
        """GET /v1/models."""
        return {str(each.get("id")): str(each.get("root")) for each in await self._models() if each.get("parent")}

    async def base_names(self) -> list[str]:
        """GET /v1/models."""
        return [str(each.get("id")) for each in await self._models() if not each.get("parent")]

    async def _models(self) -> list[dict[str, Any]]:
        models = (await self.table("GET", "/v1/models")).get("data")
        return [each for each in models if isinstance(each, dict)] if isinstance(models, list) else []


class PluginEngine(HttpEngine):
    """Base class of the drivers whose engines may have the plugin."""

    spinners = 0
    """How many workers busy-wait for a second after a ping."""

    def __init__(self, url: str, *, load_timeout_s: float, keys: tuple[str, ...] = (), model: bool = True) -> None:
        """Without `model`, the gateway updates only adapters, and no option of the engine is refused."""
        super().__init__(url, load_timeout_s=load_timeout_s, keys=keys)
        self._updates_model = model
        self._is_sliced = True
        """False for a plugin that is too old to work in slices."""

    async def call(self, method: str, path: str, body: object = None, *, timeout_s: float | Work = CONTROL_S) -> Any:
        """Mark a probe, so that the engine's log can leave it out."""
        path = path if timeout_s is Work.LOAD else marked(method, path)
        return await super().call(method, path, body, timeout_s=timeout_s)

    async def ping(self) -> None:
        """Wait until the workers have answered a call that changes nothing, and needs no plugin."""
        with contextlib.suppress(TimeoutError):  # the engine is being stopped
            async with self.limits.waiting(f"{self.name} at {self._url}: a worker", Work.STEP):
                while True:
                    sent_s = time.monotonic()
                    with contextlib.suppress(EngineHungError):  # this answer may have been lost too
                        await self._ping(2 * self.limits.stall_s)
                        break
            self.limits.overtaken(sent_s)

    async def _ping(self, timeout_s: float) -> None:
        """Send one call for `ping`. The default raises EngineAnswerError, because no suitable call is known."""
        del timeout_s
        raise EngineAnswerError(f"the workers of {self.name} cannot be pinged")

    def _work(self, command: Command) -> Work:
        return work_of(command, sliced=self._is_sliced)

    async def _settings(self) -> Mapping[str, Any]:
        """Return the start-up settings that the engine reveals."""
        return {}

    async def _plugin_problem(self) -> str:
        """Return why no command may be sent, or ""."""
        return ""

    async def probe_plugin(self) -> str:
        """Warm up the plugin and return "", or return why it cannot be used."""
        return (await self._probe())[0]

    async def condition(self) -> Condition:
        """Ask the workers whether the engine has released its memory, and what it holds."""
        workers: list[Reply] = []
        if self._has_plugin:
            workers = await self.call_plugin(Describe())
        elif self._has_plugin is None:
            with contextlib.suppress(EngineRefusedError):  # a wrong key is reported by the update that needs it
                _, workers = await self._probe()
        return Condition(asleep=any(worker.asleep for worker in workers), workers=tuple(workers))

    async def _probe(self) -> tuple[str, list[Reply]]:
        self._has_plugin, workers = None, []
        settings = await self._settings()
        if self._updates_model and (problem := refusal(settings.get)):
            raise EngineError(problem, remedy="restart it without that option")
        if not (problem := await self._plugin_problem()):
            try:
                workers = await self.call_plugin(Describe())
            except EngineRefusedError as error:  # SGLang rejects the unknown action
                if error.unauthorized or error.failed:
                    raise
                problem = NO_PLUGIN
            except EngineAnswerError as error:
                problem = str(error)
        self._has_plugin, self._is_sliced = not problem, all(worker.compares for worker in workers)
        kinds = " + ".join(sorted({worker.device_kind for worker in workers} - {""}))
        kinds = kinds or str(settings.get("device_type") or settings.get("device") or "")
        self.device_kind = re.sub(r"[^ -~]", "?", kinds)[:200]  # it goes into a header
        return problem, workers
