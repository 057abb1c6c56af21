"""The chain that trainer nodes keep starts at the newest snapshot."""

from patchswarm.protocol.chain.bootstrap_chain import bootstrap_chain
from patchswarm.protocol.wire.manifest import BlobRef, Route, Transition, TransitionPart


def patch(kind, version, size):
    part = TransitionPart(b"", b"", 0, 1, size, *[BlobRef(b"", 0, b"", ())] * 3)
    source = b"" if kind is Route.FULL else bytes([version - 1])
    return Transition("s", 1, version, kind, source, bytes([version]), bytes([kind, version]), (part,))


def test_a_cheaper_chain_from_an_older_snapshot_is_ignored():
    old = patch(Route.FULL, 1, 10**8), patch(Route.STEP, 2, 10)
    new = patch(Route.FULL, 2, 2 * 10**8), patch(Route.STEP, 3, 10)

    assert bootstrap_chain([*old, *new], b"\3") == new
    assert bootstrap_chain([old[1], new[1]], b"\3") == bootstrap_chain([], b"") == ()
