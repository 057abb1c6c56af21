"""Blocks are never encrypted or decrypted in place, which cryptography 51 refuses."""

from patchswarm.daemon.node.net.block_uploader import _seal
from patchswarm.daemon.node.net.data.sealed_blocks import open_block


def test_sealing_and_opening_leave_their_input_unchanged():
    def read(buffer):
        buffer[:7] = b"weights"
        return buffer[:7]

    key, plain = bytes(range(32)), memoryview(bytearray(64))
    sealed = _seal(key, read, plain, memoryview(bytearray(64))).body
    sent = bytes(sealed)
    assert (open_block(key, sealed), sealed, plain[:7]) == (b"weights", sent, b"weights")
    assert open_block(bytes(32), sealed) is None
