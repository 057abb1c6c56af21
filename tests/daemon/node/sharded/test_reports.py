"""Large reports reach the head with few copies, in the encoding that every release reads."""

import asyncio
import contextlib
import pickle
import socket

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.node.tensor_socket.connection import READ_BYTES, read_body
from patchswarm.daemon.trainer.pickling import dumps, dumps_with_views, loads
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.sharding.records import Mode, PartReport, PatchPart
from patchswarm.protocol.wire.serialization import pack, unpack_as

REPORT = pack(PartReport(Mode.BOTH, [PatchPart(bytes(32), 0, b"")], b"trees", [(5, b"edge")], 9, 1))
PARTS = [(b"receipt", bytes(range(251)) * (READ_BYTES // 100)), (b"", b"")]


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("missing", [0, 5])
def test_a_large_commit_arrives_whole_or_not_at_all(loop, is_plain, missing, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.node.tensor_socket.connection._FAULT_BYTES", READ_BYTES)

    async def exchange():
        (reader, ours), (_, theirs) = [await asyncio.open_unix_connection(sock=each) for each in socket.socketpair()]
        with contextlib.closing(theirs):
            theirs.writelines([*m.frame_pieces(m.Commit(loads(memoryview(dumps(PARTS))))), b"next"])
        with contextlib.closing(ours):
            size = int.from_bytes(await reader.readexactly(m.LENGTH_BYTES), "little") + missing
            body = await read_body(reader, size, ours.transport if is_plain else None)
            return msgpack.unpackb(body), await reader.read()

    with (
        asyncio.Runner(loop_factory=pytest.importorskip(loop).new_event_loop) as runner,
        pytest.raises(asyncio.IncompleteReadError) if missing else contextlib.nullcontext(),
    ):
        assert runner.run(exchange()) == (["Commit", [list(part) for part in PARTS]], b"next")


def test_a_sealed_part_is_framed_like_any_other_message():
    size, *body = m.frame_pieces(sealed := m.Sealed(PARTS[0], "warning"))
    assert size + b"".join(body) == m.frame(sealed)


def test_reports_reach_the_leader_as_views_and_an_earlier_one_as_bytes():
    sent = [memoryview(REPORT), "text", memoryview(b""), memoryview(b"second")]
    received = loads(data := dumps_with_views(sent))
    assert received == sent
    assert received[0].obj is data.obj
    assert b"patchswarm" not in dumps(sent)
    assert repr(pickle.loads(dumps(sent))) == repr([REPORT, "text", b"", b"second"])


@pytest.mark.extended
@given(st.integers(0, len(REPORT)), st.integers(0, 2), st.binary(max_size=5))
def test_a_damaged_report_is_judged_like_any_other_message(at, removed, added):
    data = REPORT[:at] + added + REPORT[at + removed :]
    try:
        expected = unpack_as(data, PartReport)
    except MessageError:
        with pytest.raises(MessageError):
            PartReport.decode(data)
    else:
        assert PartReport.decode(data) == expected


@pytest.mark.parametrize("data", [b"", b"\x90", b"\xdd\xff\xff\xff\xff", b"\x91" * 5000 + b"\0"], ids=len)
def test_a_report_of_another_shape_is_refused(data):
    with pytest.raises(MessageError):
        PartReport.decode(data)
