"""The join benchmark's arithmetic, its check of the files, and its refusals. test_bench_runs.py runs its cases."""

import contextlib
import shutil
import sys

import pytest
from benchmarks.join import command, projection, results
from benchmarks.join.swarm import Span, Swarm
from benchmarks.step import model
from benchmarks.step.fleet import Setup

GIB = 1 << 30


def node(cpu, gil, loop, sent, received=0):
    return {"CPU": cpu, "GIL": gil, "loop": loop, "sent": sent, "received": received, "written": received, "heap": 1e8}


def test_joiners_share_the_senders_cost_and_a_senders_time_is_per_byte_uploaded():
    senders = {"head": node(1, 0.2, 0.1, 0), "neighbor": node(5, 1.0, 0.5, 3 * GIB)}
    joiners = {"a": node(4, 0.6, 0.2, GIB, 2 * GIB), "b": node(2, 0.2, 0.2, 0, 2 * GIB)}
    assert results.join_figures(Span(senders | joiners), set(joiners), 2 * GIB, copy_s=4) == pytest.approx(
        {
            "CPU over the baseline's": 1.5,
            "baseline CPU": 2,
            "receiver CPU": 1.5,
            "receiver GIL": 0.2,
            "receiver loop": 0.1,
            "sender CPU": 2,
            "sender GIL": 0.4,
            "sender loop": 0.2,
            "uploaded by the senders": 1.5,
            "passed on by the joiners": 0.5,
            "downloaded per joiner": 1,
            "written per joiner": 1,
            "receiver heap": 0.1,
            "sender heap": 0.1,
        }
    )


def test_each_bound_of_the_projection_is_that_of_the_busiest_node():
    span = Span({"sender": node(0.5, 0.05, 0.2, 1.5e9), "joiner": node(1.38, 0.1, 0.05, 0, 1e9)})
    assert projection.bounds_s(span, 10**9) == pytest.approx({"GIL and cores": 120, "event loop": 200, "link": 120})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [("--only nine", "--only takes snapshot, "), ("--mib 8", "at least 16"), ("", "install nginx-light curl openssl")],
)
def test_it_says_why_it_cannot_run(monkeypatch, capsys, arguments, message):
    monkeypatch.setattr(sys, "argv", ["join", *arguments.split()])
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    monkeypatch.setattr(command, "is_disk", lambda _: True)
    with pytest.raises(SystemExit, match="2"):
        command.main()
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("at", "message"), [(-1, "other bytes"), (0, "another header")])
def test_files_that_differ_from_the_trainers_end_the_run(tmp_path, monkeypatch, at, message):
    monkeypatch.setattr(model, "_spread_for", lambda _: 1e-7)
    with contextlib.ExitStack() as stack:
        swarm = Swarm(stack, Setup(model.TENSOR_BYTES, 0.001, 1, count_gil=False, folder=tmp_path))
        data = bytearray(good := swarm.model.file.read_bytes())
        data[at] ^= 1
        swarm.model.file.write_bytes(data if at else good)
        swarm.start_trainers()
        swarm.publish()
        swarm.model.file.write_bytes(good if at else data)
        with pytest.raises(SystemExit, match=message):
            swarm.check([swarm.neighbor(0)])
