"""Retry a publish across a restart of the daemon, without publishing it twice."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, TypeVar

from ..client.client import Client
from ..client.errors import (
    ConnectionLostError,
    NotRunningError,
    PublishBusyError,
    UnavailableError,
    UnknownStreamError,
    VersionNotRisingError,
)
from ..client.schemas import PublishResult, VersionInfo

TRANSIENT: Final = (NotRunningError, ConnectionLostError, UnavailableError, PublishBusyError)
_PAUSE_S: Final = 0.25

T = TypeVar("T")


def retrying(call: Callable[[], T], retry_s: float) -> T:
    """Return `call()`, repeating it for up to `retry_s` after its first transient failure."""
    deadline = None
    while True:
        try:
            return call()
        except TRANSIENT:
            deadline = time.monotonic() + retry_s if deadline is None else deadline
            if time.monotonic() >= deadline:
                raise
        time.sleep(_PAUSE_S)


def publish_once(
    client: Client, stream: str, label: str, publish: Callable[[int | None], PublishResult], retry_s: float
) -> PublishResult:
    """Call `publish(version)` until it succeeds. The version is None for "the next one".

    The daemon may commit and die before it answers, so a new version with this label counts as success after a lost
    connection. A repeat names its version, and therefore fails if the first attempt commits in the meantime.
    """
    if retry_s <= 0:
        return publish(None)
    before: list[VersionInfo] | None = None

    def attempt() -> PublishResult:
        nonlocal before
        versions = _versions(client, stream)
        number = None
        if before is not None:
            after = max(((each.epoch, each.version) for each in before), default=(0, -1))
            for each in versions:
                if each.label == label and (each.epoch, each.version) > after:
                    return _recovered(each)
            number = versions[0].version + 1 if versions else 1
        try:
            return publish(number)
        except ConnectionLostError:
            before = versions
            raise
        except VersionNotRisingError as error:
            raise PublishBusyError(error.detail) from error

    return retrying(attempt, retry_s)


def _versions(client: Client, stream: str) -> list[VersionInfo]:
    try:
        return client.versions(stream)
    except UnknownStreamError:
        return []


def _recovered(info: VersionInfo) -> PublishResult:
    return PublishResult(
        stream=info.stream,
        epoch=info.epoch,
        version=info.version,
        label=info.label,
        manifest=info.manifest,
        changed_fraction=0.0,
        changed_elements=0,
        full_bytes=info.size_bytes,
        patch_bytes=0,
        ratio=0.0,
        chunks=0,
        seconds={},
        warnings=[f"the connection broke after version {info.version} was committed: its patch statistics are unknown"],
    )
