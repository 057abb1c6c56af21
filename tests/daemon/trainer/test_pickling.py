"""What a rank sends arrives the same on every Python."""

import numpy as np

from patchswarm.daemon.trainer.pickling import dumps, loads


def test_a_read_only_array_arrives_writable():
    assert loads(dumps(np.frombuffer(b"abcd", np.uint8))).flags.writeable
