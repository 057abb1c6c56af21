"""Define endpoints, validate their requests and mount them. The OpenAPI document is built from the same table."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Final, Generic, TypeVar, get_args, get_type_hints

import msgspec
import structlog
from aiohttp import web

from ...config.units import parse_duration_s
from ...ipc.errors import InvalidRequestError, LocalError, MethodNotAllowedError, UnknownRouteError
from ...ipc.text import check_text
from .auth import Right, check_right
from .problems import problem_response, told_of

MAX_BODY_BYTES: Final = 64 * 1024
MAX_VERSION: Final = 2**63 - 1

_log = structlog.get_logger(__name__)


class Nothing(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """No query parameters, or no body."""


Q = TypeVar("Q", bound=msgspec.Struct)
B = TypeVar("B", bound=msgspec.Struct)


@dataclass(frozen=True)
class Call(Generic[Q, B]):
    """A request whose query and body were validated against the endpoint's declaration."""

    request: web.Request
    query: Q
    body: B

    @property
    def stream(self) -> str:
        """The {stream} of the path."""
        return self.request.match_info["stream"]

    @property
    def lease(self) -> str:
        """The {lease} of the path."""
        return self.request.match_info["lease"]

    @property
    def name(self) -> str:
        """The {name} of the path: a file's or a tensor's name, which may contain slashes."""
        return self.request.match_info["name"]

    @property
    def version(self) -> int | None:
        """The {version} of the path, None for "current". Raises InvalidRequestError."""
        text = self.request.match_info["version"]
        if text == "current":
            return None
        if text.isascii() and text.isdigit() and len(text) <= 19 and int(text) <= MAX_VERSION:
            return int(text)
        raise InvalidRequestError(f"version {text[:40]!r} in the path", remedy="give a number or 'current'")


Answer = msgspec.Struct | web.StreamResponse | None


@dataclass(frozen=True)
class Endpoint(Generic[Q, B]):
    """One HTTP method on one path. `answer` is None if the handler sends raw bytes or no body."""

    method: str
    path: str
    summary: str
    handler: Callable[[Call[Q, B]], Awaitable[Answer]]
    query: type[Q]
    body: type[B]
    answer: type[msgspec.Struct] | None = None
    status: int = 200
    problems: tuple[type[LocalError], ...] = ()
    right: Right = Right.READ
    media: str = "application/json"
    """Content type of the answer."""
    max_body_bytes: int = MAX_BODY_BYTES

    async def respond(self, request: web.Request) -> web.StreamResponse:
        """Answer `request`. Raises LocalError, or whatever the service raised."""
        check_right(request, self.right)
        if self.max_body_bytes != MAX_BODY_BYTES:
            request = request.clone(client_max_size=self.max_body_bytes)
        call = Call(request, _query(request, self.query), await _body(request, self.body))
        answer = await self.handler(call)
        if answer is None:
            return web.Response(status=204)
        if isinstance(answer, msgspec.Struct):
            return json_response(answer, self.status)
        return answer


H = TypeVar("H", bound=Callable[..., Awaitable[Answer]])


def endpoint(method: str, path: str, **fields: Any) -> Callable[[H], H]:
    """Declare a method of an `EndpointGroup` as a handler. `fields` set other fields of its `Endpoint`.

    The method's annotations give the query, body and answer. The first line of its docstring is the summary.
    """

    def declare(handler: H) -> H:
        call, result = get_type_hints(handler).values()
        query, body = get_args(call)
        answer, status = result if issubclass(result, msgspec.Struct) else None, 204 if result is type(None) else 200
        summary = (handler.__doc__ or "").partition("\n")[0].removesuffix(".")
        declared = Endpoint(method, path, summary, handler, query, body, answer, status)
        vars(handler).setdefault("endpoints", []).insert(0, replace(declared, **fields))
        return handler

    return declare


class EndpointGroup:
    """Base class for handlers that are declared with `endpoint`."""

    def table(self) -> tuple[Endpoint[Any, Any], ...]:
        """Return the endpoints in the order of their definitions."""
        members = (each for kind in reversed(type(self).__mro__) for each in vars(kind).items())
        declared = {name: member.endpoints for name, member in members if hasattr(member, "endpoints")}
        return tuple(replace(each, handler=getattr(self, name)) for name in declared for each in declared[name])


def json_response(value: msgspec.Struct, status: int = 200) -> web.Response:
    """`value` as JSON, one line."""
    return web.Response(status=status, body=msgspec.json.encode(value) + b"\n", content_type="application/json")


def make_app(
    endpoints: Iterable[Endpoint[Any, Any]], middlewares: Iterable[Callable[..., Awaitable[web.StreamResponse]]] = ()
) -> web.Application:
    """An application that answers `endpoints`, and everything else with a problem document."""
    app = web.Application(middlewares=[answer_problems, *middlewares], client_max_size=MAX_BODY_BYTES)
    for each in endpoints:
        if each.method == "GET":
            app.router.add_get(each.path, each.respond, allow_head=True)
        else:
            app.router.add_route(each.method, each.path, each.respond)
    return app


@web.middleware
async def answer_problems(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Turn a handler's exception into a problem document, and log unexpected ones."""
    try:
        return await handler(request)
    except ConnectionError as error:
        _log.info("local reader gone", method=request.method, path=request.path, reason=str(error))
        raise  # there is nobody to tell
    except web.HTTPMethodNotAllowed as error:
        allowed = ", ".join(sorted(error.allowed_methods))
        problem = MethodNotAllowedError(f"{request.path} takes {allowed}, not {request.method[:20]}")
        return problem_response(problem, {"Allow": allowed})
    except web.HTTPNotFound:
        return problem_response(UnknownRouteError(f"no such path: {request.path[:200]}"))
    except Exception as error:  # not swallowed: the caller is told, a bug is logged whole, others are served on
        doing = f"{request.method} {request.path[:200]}"
        return problem_response(told_of(error, doing, "local request failed", method=request.method, path=request.path))


def _query(request: web.Request, kind: type[Q]) -> Q:
    """The query parameters as `kind`. Raises InvalidRequestError naming the one that is unknown, doubled or wrong."""
    given: dict[str, str] = {}
    for name, value in request.query.items():
        if name in given:
            raise InvalidRequestError(f"query parameter {name!r} is given more than once", remedy="give it once")
        check_text(f"query parameter {name!a}:", value)
        given[name] = value
        if name == "wait" or name.endswith("_s"):
            with contextlib.suppress(ValueError):  # the check below names the parameter
                given[name] = str(parse_duration_s(value))
    try:
        return msgspec.convert(given, kind, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"query: {_said(error)}") from None


async def _body(request: web.Request, kind: type[B]) -> B:
    """The JSON body as `kind`; no body counts as {}. Raises InvalidRequestError naming the field."""
    if kind is Nothing:
        return kind()
    data = await request.read()
    try:
        return msgspec.json.decode(data or b"{}", type=kind)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"body: {_said(error)}") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequestError(f"body: not JSON ({error})", remedy="send a JSON object") from None


def _said(error: msgspec.ValidationError) -> str:
    """The message of `error` without msgspec's path notation."""
    return str(error).replace("- at `$.", "in `").replace("Object contains unknown", "unknown")
