"""The soak run's schedule, relays and judge. test_bench_runs.py runs it."""

import asyncio
import contextlib
import sys

import pytest
from benchmarks.soak.command import main
from benchmarks.soak.judge import HUNG, Event, Exchange, breach, judge
from benchmarks.soak.relay import LOOPBACK, Link, serve
from benchmarks.soak.report import report
from benchmarks.soak.rounds import Record, Round
from benchmarks.soak.schedule import WAYS, dials_out, draw
from local_fleet import free_port

DONE = b"data: [DONE]\n\n"


def stream(weights, start, end, reason=b"length", made_s=0):
    tokens = b"".join(b'data: {"choices":[{"text":"w%d@host0@%d;"}]}\n\n' % (each, made_s) for each in weights)
    label = b'"weight_version_start":%d,"weight_version_end":%d' % (start, end)
    return tokens + b'data: {"finish_reason":"%b",%b}\n\n' % (reason, label) + DONE


@pytest.mark.parametrize(
    ("status", "body", "constraint", "outcome"),
    [
        (200, stream([2, 3], 2, 3), {"min_version": 2, "max_version": 3}, "exact"),
        (200, stream([3, 3], 2, 3), {}, "covering"),
        (200, stream([2, 3], 3, 3), {}, "wrong"),
        (200, stream([2, 3], 2, 2), {}, "wrong"),
        (200, stream([-1, 2], 2, 2), {}, "wrong"),
        (200, stream([2, 3], 2, 3), {"max_version": 2}, "wrong"),
        (200, stream([2, 3], 2, 3), {"min_version": 3}, "wrong"),
        (200, stream([2, 2], 2, 2).replace(b"weight_version", b"other"), {}, "wrong"),
        (200, stream([2], 2, 2), {}, "wrong"),
        (200, stream([2], 2, 2, b"abort"), {}, "aborted"),
        (200, stream([1], 2, 2, b"abort"), {}, "wrong"),
        (200, stream([2, 2], 2, 2).removesuffix(DONE), {}, "lost"),
        (200, stream([2, 3], 2, 3).removesuffix(DONE), {"max_version": 2}, "wrong"),
        (503, b"{}", {}, "lost"),
        (HUNG, b"", {}, "hung"),
        (409, b"superseded", {"min_version": 3}, "lost"),
        (409, b"superseded", {"max_version": 3}, "superseded"),
    ],
)
def test_a_label_is_judged_by_the_weights_that_made_the_tokens(status, body, constraint, outcome):
    assert judge(Exchange(status, body, 2, constraint)) == outcome


JOURNAL = [
    *(Event(10, "paused"), Event(14, "updated", 2), Event(20, "resuming")),
    *(Event(30, "paused"), Event(30, "emptied"), Event(34, "paused"), Event(36, "updated", 3), Event(40, "resuming")),
    Event(50, "paused"),
]


@pytest.mark.parametrize(
    ("sent_s", "made_s", "weights", "broken"),
    [
        (5, 12, 1, ""),  # its host may have missed the pause
        (5, 25, 1, ""),
        (11, 12, 1, "pause"),
        (11, 21, 1, "update"),
        (11, 21, 2, ""),
        (21, 22, 1, "update"),
        (21, 22, 2, ""),
        (25, 32, 2, "pause"),  # every host confirmed this one
        (31, 33, 2, "pause"),  # the trainer's restart does not end it
        (31, 41, 3, ""),
        (51, 99, 3, "pause"),
    ],
)
def test_tokens_are_judged_by_what_the_router_had_confirmed(sent_s, made_s, weights, broken):
    found = breach(Exchange(200, stream([weights], weights, weights, made_s=made_s), 1, sent_s=sent_s), JOURNAL)
    assert broken in found
    assert bool(found) == bool(broken)


def test_each_kind_of_wrong_result_misses_its_target():
    good = Exchange(200, stream([2], 2, 2, made_s=22), 1, sent_s=21)
    bad = [Exchange(200, stream([1], 2, 2, made_s=22), 1, sent_s=21), Exchange(HUNG, b"", 1)]
    sound = Record([Round(1, 0, {"host0": 29, "trainer": 40})], [good], JOURNAL, {"host0.engine": [86] * 3})
    broken = Record([Round(1, 0, {"host0": None, "trainer": 1})], bad, JOURNAL, {"host0.engine": [86] * 4 + [1]})
    assert all(each.met for each in report(sound)[1])
    assert not any(each.met for each in report(broken)[1])


@pytest.mark.parametrize("hosts", [2, 5])
def test_a_seed_gives_one_schedule_with_every_fault_of_every_target(hosts):
    assert draw(1, hosts) == draw(1, hosts) != draw(2, hosts)
    for seed in range(20):
        faults = [fault for each in draw(seed, hosts).values() for fault in each]
        pairs = sorted((each.target, each.way) for each in faults)
        assert pairs == sorted((target, way) for target, ways in WAYS.items() for way in ways)
        assert all(dials_out(each.host) for each in faults if each.target == "tunnel")
        assert not any(dials_out(each.host) for each in faults if each.target == "router to gateway")


@pytest.mark.parametrize(
    ("way", "during"),
    [
        ("reset", ConnectionError),
        ("refuse", ConnectionError),
        ("black hole", TimeoutError),
        ("slow", TimeoutError),
        ("cut", asyncio.IncompleteReadError),
    ],
)
async def test_a_link_fails_and_works_again(way, during):
    async def echo(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(100):
                writer.write(data)

    async def talk(reader, writer):
        with contextlib.closing(writer):
            for _ in range(5):
                writer.write(b"ping")
                assert await reader.readexactly(4) == b"ping"

    link, port, target = Link(), free_port(), free_port()
    with contextlib.closing(await serve(target, echo)), contextlib.closing(link):
        await link.listen(port, target)
        reader, writer = await asyncio.open_connection(LOOPBACK, port)
        writer.write(b".")
        await reader.readexactly(1)
        async with link.failing(way):
            with pytest.raises(during):
                await asyncio.wait_for(talk(reader, writer), 0.1 if during is TimeoutError else None)
        await talk(*await asyncio.open_connection(LOOPBACK, port))


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--rounds 1", "needs --seed"),
        ("--seed 1 --rounds 3-2", "give N or N-M"),
        ("--seed 1 --rounds 99", "give N or N-M"),
        ("--seed 1 --seconds 20", "do not apply with --seed"),
        ("--seed 1 --hosts 1", "at least 2 hosts"),
        ("--hosts 2", "3 hosts"),
    ],
)
def test_bad_options_are_refused(arguments, cause, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["bench_soak", *arguments.split()])
    with pytest.raises(SystemExit, match="2"):
        main()
    assert cause in capsys.readouterr().err
