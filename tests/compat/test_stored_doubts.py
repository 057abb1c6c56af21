"""Doubts outlast a downgrade and an upgrade."""

import subprocess
from contextlib import closing

import pytest
from support.released import FOURTH, released_python

from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.slots.doubts import Damage, DoubtLog

RELEASED = """
import pathlib, sys
from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.slots.doubts import DoubtLog
DoubtLog("s", catalog := Catalog(pathlib.Path(sys.argv[1]))).add((1, 5), (1, 6), "second")
catalog.close()
"""


@pytest.mark.slow
def test_a_release_keeps_our_doubts_and_its_own_may_be_anywhere(tmp_path):
    with closing(Catalog(path := tmp_path / "catalog")) as catalog:
        DoubtLog("s", catalog).add((0, 0), (1, 3), "first", Damage(("w",), ()))
    subprocess.run([*released_python(FOURTH), "-c", RELEASED, path], check=True, cwd=tmp_path)
    with closing(Catalog(path)) as catalog:
        found = [(each.reason, each.last, each.tensors, each.files) for each in DoubtLog("s", catalog).all]
    assert found == [("first", (1, 3), None, None), ("second", (1, 6), None, None)]
