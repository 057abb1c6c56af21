"""A join's copy takes disk space only if all of it fits."""

import pytest

from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire.layout import File, Layout, Region, Role
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.files import Files
from patchswarm.storage.slots.partial_copy import PartialCopy


def test_a_copy_that_does_not_fit_takes_nothing_and_one_that_resumes_needs_nothing(tmp_path, monkeypatch):
    layout = Layout(tuple(File(name, (Region(Role.TENSOR, Kind.U8, 1000, name, "U8", (1000,)),)) for name in "ab"))
    copy, free = PartialCopy(tmp_path, 1), iter((1999, 2000, 0))
    monkeypatch.setattr(Files, "free_bytes", lambda *_: next(free))
    with pytest.raises(NoSpaceError, match="has 1999 bytes free and needs 2000"):
        copy.open(bytes(32), layout, bytes(64))
    assert not list(tmp_path.iterdir())
    for _ in range(2):
        copy.open(bytes(32), layout, bytes(64))
        copy.close()
        assert [(tmp_path / name).stat().st_size for name in "ab"] == [1000, 1000]
