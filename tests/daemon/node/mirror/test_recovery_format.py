"""Only the head's node key and the CA's key open a recovery object."""

import contextlib

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from golden.protocol_examples import CA, FOLDER, HEADER, MIRROR, NODE, PUBLISHER, STREAM, public
from hypothesis import given
from hypothesis import strategies as st

from patchswarm.daemon.node.mirror.recovery_format import Recovery, open_recovery, recovery_path, seal_recovery
from patchswarm.protocol.errors import ProtocolError
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign

RECOVERY = Recovery(bytes(32), ((ObjectKind.STREAM, sign(STREAM, CA)),), MIRROR, sign(HEADER, PUBLISHER))


def frozen():
    return bytes.fromhex((FOLDER / "mirror-recovery.hex").read_text())


def test_a_frozen_object_is_found_and_opens_for_its_readers_at_its_place():
    assert recovery_path(public(CA), bytes(16)) == "recovery/4ea3c46f9d84d971fdc832ae2ce9603f/" + "0" * 32
    assert [open_recovery(frozen(), MIRROR.place, [key]) for key in (NODE, CA, PUBLISHER)] == [RECOVERY, RECOVERY, None]
    with pytest.raises(ProtocolError):
        open_recovery(frozen(), b"another place...", [NODE])


@given(st.binary(min_size=32, max_size=32))
def test_any_signing_key_can_be_a_reader(seed):
    key = Ed25519PrivateKey.from_private_bytes(seed)
    sealed = seal_recovery(RECOVERY, MIRROR.place, [public(key)])
    assert open_recovery(sealed, MIRROR.place, [key]) == RECOVERY
    assert MIRROR.key not in sealed


def test_damage_never_gives_other_contents_or_a_foreign_error():
    sealed = frozen()
    for at, byte in enumerate(sealed):
        for damaged in sealed[:at], sealed[:at] + bytes([byte ^ 1]) + sealed[at + 1 :]:
            with contextlib.suppress(ProtocolError):
                assert open_recovery(damaged, MIRROR.place, [NODE]) in (RECOVERY, None)
