"""Check that labels name the weights behind them, that versions are never mixed, and that constraints hold."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from patchswarm.daemon.ipc.fleet import Registration

from ..request import Request
from ..scenario import MODEL, Trouble
from .evidence import NOTICE_S, Evidence


def check_answer(seen: Evidence, request: Request, answer: dict[str, Any], headers: Mapping[str, str]) -> None:
    """Judge a response, or one event of a stream, by the forward passes that made its tokens."""
    generation, what = request.generation, f"request {request.number}"
    assert generation is not None
    tokens, fields = generation.tokens[request.received : answer["tokens"]], answer.get("meta_info", answer)
    prefixes = generation.prefixes[request.received : answer["tokens"]]
    request.received = answer["tokens"]
    for ranks in (ranks for used in (*tokens, *prefixes) for ranks in used.values()):
        if len({each.number for each in ranks}) > 1:
            seen.fail("mixed versions", f"{what} was computed by ranks with {ranks}")
        for damage in (damage for each in ranks for damage in each.damage):
            if damage.found_s and seen.faults.calm_s(damage.found_s) > NOTICE_S:
                seen.fail("doubt", f"{what} or its prefix is from {ranks}, as is known since {damage.found_s:.3f}")
    if "X-Weight-Version" not in headers:
        if request.constraint:
            seen.fail("constraint", f"{what} asked for {request.constraint}, and its answer has no label")
        # A new gateway passes requests on before its first load.
        if not (request.precedes_label and Trouble.GATEWAY_RESTARTS in seen.faults.suffered):
            seen.fail("label", f"the answer to {what} has none")
        return
    numbers = [used[request.stream][0].number for used in generation.tokens[: request.received]]
    if answer["finish_reason"]:
        start, end, cache = (fields[f"weight_version_{name}"] for name in ("start", "end", "cache"))
    else:  # only a stream's last event names the end
        start, end, cache = int(headers["X-Weight-Version"]), max(numbers), int(headers["X-Weight-Version-Cache"])
    _check_precision(seen, request, headers, start, end, cache)
    for number in numbers:
        if not start <= number <= end:
            seen.fail("label", f"{what} is labelled {start} to {end}, and has a token of version {number}")
        if not request.accepts(number):
            seen.fail("constraint", f"{what} asked for {request.constraint}, and has a token of version {number}")
    for number in (used[request.stream][0].number for used in prefixes):
        if not cache <= number <= end:
            seen.fail("prefix", f"{what} is labelled with a cache of {cache} to {end}, and used one of {number}")
    scenario, reached = seen.world.scenario, seen.world.reached
    if cache < max(start - scenario.prefix_cache_age, request.constraint.get("min_cache_version", 0)):
        seen.fail("prefix", f"{what} began on version {start}, with a cache of version {cache}")
    if scenario.quiesce and start != end:
        seen.fail("label", f"{what} ran from version {start} to {end} in spite of quiesce")
    reached["answer across an update"] += start != end
    reached["answer on an older prefix"] += cache != start
    reached["answer with a constraint"] += bool(request.constraint)
    if request.stream != MODEL and not cache == start == end:
        seen.fail("label", f"{what} is for an adapter, and is labelled {start} to {end} with a cache of {cache}")
    reached["answer of an adapter"] += request.stream != MODEL


def _check_precision(
    seen: Evidence, request: Request, headers: Mapping[str, str], start: int, end: int, cache: int
) -> None:
    """A range that is too wide is true of every token, and still wrong."""
    what, served = f"request {request.number} is labelled {start} to {end}", seen.served().get(request.stream, end)
    if start != request.served.get(request.stream) or end > served:
        seen.fail("label", f"{what}, but began on {request.served} and ended on {served}")
    told = [int(headers.get(f"X-Weight-Version{name}", end)) for name in ("", "-Start", "-Cache", "-End")]
    if told[:3] != [start, start, cache] or not end <= told[3] <= served:
        seen.fail("label", f"{what} with a cache of {cache}, and its headers say {told}")
    if cache != start and not (request.session or request.body or request.headers):
        seen.fail("prefix", f"{what} with a cache of {cache}, but has no session")


def check_registered(seen: Evidence, registration: Registration, served: Mapping[str, int]) -> None:
    """Barriers and routers believe the registration, so it names no version that the engine has yet to load."""
    for stream, told in registration.streams.items():
        if told and told.version > served.get(stream, told.version):
            seen.fail("status", f"it registers {told.version}-{stream}, and serves {served}")


def check_served(seen: Evidence, served: Mapping[str, int]) -> None:
    """Judge the versions of the streams that are ready, unless the engine cannot generate now."""
    status = seen.status() if seen.world.scenario.engine == "openai" else None
    if status and status.state == "loading":  # the closed gate stands in for a pause
        return
    if (engine := seen.engine()) and not (engine.paused or engine.asleep):
        for stream, number in served.items():
            held = {each.number for each in engine.holds(stream, number)}
            # Without room, requests are held while the served version of an adapter makes way for the next.
            may_lack_room = seen.world.scenario.is_short_of_room or Trouble.ENGINE_CALLS in seen.faults.suffered
            makes_way = stream != MODEL and may_lack_room and all(each > number for each in held)
            if held != {number} and not makes_way:
                seen.fail("status", f"it reports {number}-{stream}, and the ranks have {engine.holds(stream)}")


def check_leases(seen: Evidence, before: Mapping[str, int], now: Mapping[str, int]) -> None:
    """A load under a voided lease gets no label, unless that node's daemon was silent and had not yet said so."""
    if seen.faults.suffered & {Trouble.DAEMON_CALLS, Trouble.GATEWAY_RESTARTS}:
        return  # the answer may have been lost, or have gone to another process
    for stream, number in now.items() - before.items():
        for daemon in seen.daemons:
            if daemon.disowns(seen.world.versions[stream][number]):
                seen.fail("lease", f"it labels {number}-{stream}, whose lease {daemon.name} has voided")


def check_order(seen: Evidence, before: Mapping[str, int], now: Mapping[str, int]) -> None:
    """An older version may follow a newer one only after a time without any."""
    for stream, number in now.items():
        if number < before.get(stream, 0):
            seen.fail("order", f"{stream} went from version {before[stream]} back to {number}")
