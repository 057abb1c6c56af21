"""Complete streams, versions, labels, nodes and invites in a shell.

Candidates come from the local daemon, with a short timeout. If it does not answer, completion stays silent.
"""

from __future__ import annotations

import contextlib
import queue
import shlex
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, TypeVar

import click
from click.shell_completion import CompletionItem

from .console import printable

if TYPE_CHECKING:
    from ..client.client import Client
    from ..config.home import Home

T = TypeVar("T")

ANSWER_S: Final = 0.3
"""The timeout for the daemon's answer. It is short because the user is waiting at the prompt."""

Offer = list[CompletionItem]


def streams(ctx: click.Context, _parameter: click.Parameter, begun: str) -> Offer:
    """Complete the streams that the node follows."""
    return _asked(ctx, begun, lambda client: ((s.stream, s.state.value) for s in client.streams()))


def versions(ctx: click.Context, _parameter: click.Parameter, begun: str) -> Offer:
    """Complete the versions that the node holds of the given stream, newest first, with their labels."""
    stream = ctx.params.get("stream")
    if not stream:
        return []
    return _asked(
        ctx,
        begun,
        lambda client: ((str(v.version), printable(v.label)) for v in client.versions(stream) if v.path or v.on_demand),
    )


def labels(ctx: click.Context, _parameter: click.Parameter, begun: str) -> Offer:
    """Complete the given stream's labels. Those that need quoting are omitted, since shells insert them verbatim."""
    stream = ctx.params.get("stream")
    if not stream:
        return []
    return _asked(
        ctx,
        begun,
        lambda client: (
            (v.label, f"version {v.version}") for v in client.versions(stream) if shlex.quote(v.label) == v.label
        ),
    )


def nodes(ctx: click.Context, _parameter: click.Parameter, begun: str) -> Offer:
    """Complete the IDs of the other nodes, with their sites."""
    return _asked(ctx, begun.lower(), lambda client: ((p.node, printable(p.site)) for p in client.peers()))


def invites(ctx: click.Context, _parameter: click.Parameter, begun: str) -> Offer:
    """Complete the IDs of the home's invites. This needs no daemon."""

    def held() -> Iterable[tuple[str, str]]:
        from ..node.pki.invites import listing

        return [(invite.id, f"{invite.uses_left} uses left") for invite in listing(_home(ctx).invites)]

    return _offered(begun, _quietly(held))


def _asked(ctx: click.Context, begun: str, ask: Callable[[Client], Iterable[tuple[str, str]]]) -> Offer:
    """Return the completions of `begun` that `ask` gets from the daemon, or none after ANSWER_S."""
    answers: queue.SimpleQueue[list[tuple[str, str]]] = queue.SimpleQueue()
    for client in _quietly(lambda: [_client(ctx)]):
        # A daemon that hangs is left to itself: the thread ends with the process.
        threading.Thread(target=lambda: answers.put(_quietly(lambda: ask(client))), daemon=True).start()  # noqa: B023
        with contextlib.suppress(queue.Empty):
            return _offered(begun, answers.get(timeout=ANSWER_S))
    return []


def _offered(begun: str, found: Iterable[tuple[str, str]]) -> Offer:
    return [CompletionItem(value, help=about or None) for value, about in found if value.startswith(begun)]


def _quietly(find: Callable[[], Iterable[T]]) -> list[T]:
    """Return the results of `find`, or an empty list if it raises."""
    try:
        return list(find())
    except Exception:  # no home, no daemon, no right, a later format: a word about it would land in what is being typed
        return []


def _client(ctx: click.Context) -> Client:
    from ..client.client import Client

    socket = ctx.params.get("socket")
    if socket is None:
        from .connect import socket_of

        home = _home(ctx)
        socket = socket_of(home, None)
    return Client(socket, timeout_s=ANSWER_S)


def _home(ctx: click.Context) -> Home:
    from ..config.home import Home

    home = ctx.params["home"]
    return home if isinstance(home, Home) else Home.at(home)
