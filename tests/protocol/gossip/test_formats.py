"""A header has room for a version's format, and a number names one step in all formats."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from patchswarm.protocol.gossip.formats import RUN_UP, first_free, tags_of
from patchswarm.protocol.wire.manifest import MAX_FORMATS, Format, Header, Subject
from patchswarm.protocol.wire.messages import Headers
from patchswarm.protocol.wire.serialization import pack, unpack_as
from patchswarm.protocol.wire.signatures import sign


def test_the_largest_header_fits_the_message_that_every_release_reads():
    own = Format("f" * 16, True, bytes(8), tags_of(map(str, range(MAX_FORMATS))))
    header = Header(Subject.MANIFEST, "s" * 64, 2**63 - 1, 2**63 - 1, bytes(32), own)
    message = Headers((sign(header, Ed25519PrivateKey.generate()),))
    assert len(message.items[0]) <= 256
    assert unpack_as(pack(message), Headers) == message


def test_a_step_shares_a_number_only_with_itself():
    assert first_free(b"a", []) == 0
    assert first_free(b"a", [(7, b"a"), (6, b"b")]) == 7
    assert first_free(b"a", [(7, b"a"), (7, b"")]) == 8
    assert first_free(b"a", [(7, b"a"), (9, b"b")]) == 10
    assert first_free(b"a", [(7, b"b"), (RUN_UP, b"c")]) == 8
