"""Large reports reach the head with few copies, in the encoding that every release reads."""

import asyncio
import contextlib

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from patchswarm.daemon.service.tensors.connection import READ_BYTES, read_body
from patchswarm.daemon.trainer.pickling import dumps, loads
from patchswarm.daemon.trainer.transport import messages as m
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.sharding.records import Mode, PartReport, PatchPart
from patchswarm.protocol.wire.serialization import pack, unpack_as

REPORT = pack(PartReport(Mode.BOTH, [PatchPart(bytes(32), 0, b"")], b"trees", [(5, b"edge")], 9, 1))
PARTS = [(b"receipt", bytes(range(251)) * (READ_BYTES // 100)), (b"", b"")]


@pytest.mark.parametrize("missing", [0, 1])
async def test_a_large_commit_arrives_whole_or_not_at_all(missing):
    length, *pieces = m.frame_pieces(m.Commit(loads(memoryview(dumps(PARTS)))))
    reader = asyncio.StreamReader()
    reading = asyncio.create_task(read_body(reader, int.from_bytes(length, "little") + missing))
    for piece in pieces:
        reader.feed_data(piece)
        await asyncio.sleep(0)
    reader.feed_eof()
    with pytest.raises(asyncio.IncompleteReadError) if missing else contextlib.nullcontext():
        assert msgpack.unpackb(await reading) == ["Commit", [list(part) for part in PARTS]]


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
