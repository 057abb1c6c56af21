"""What a head has stored for its successors still opens, under the same names."""

from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from golden.protocol_examples import FOLDER, NODE, public

from patchswarm.daemon.node.fence.head_object import Claim, HeadObject, HeadState
from patchswarm.daemon.node.mirror.bucket import Bucket
from patchswarm.daemon.node.mirror.head_address import AddressReader
from patchswarm.daemon.node.pki.known_peers import locator_of
from patchswarm.daemon.node.pki.term import TermFile, stored_term
from patchswarm.protocol.ids import digest

FROZEN = FOLDER.with_name("head")
HEAD = SimpleNamespace(node_key=NODE, node_public_key=public(NODE), publisher_key=NODE)
STATE = HeadState(1_800_000_000_000_001, {"qwen": Claim((1, 7), bytes(range(16)))}, is_complete=True, moved_to="s3://b")
TERM = TermFile(5, is_new=True, takes_over=False, replaced_by=6, fenced_at=("s3://a",), inherits_fence=True)


@pytest.fixture
def url(tmp_path):
    for frozen in FROZEN.glob("*/*.hex"):
        (folder := tmp_path / frozen.parent.name).mkdir(exist_ok=True)
        (folder / frozen.stem).write_bytes(bytes.fromhex(frozen.read_text()))
    return f"file://{tmp_path}"


async def test_a_frozen_head_object_and_its_spare_open(url):
    head = HeadObject(Bucket(url), HEAD)
    assert (await head.read(), await head.read_spare()) == (STATE, HeadState(STATE.term, STATE.claims))


async def test_a_frozen_address_opens_for_a_token_and_for_a_member(url):
    read = AddressReader()
    for scope, key in (bytes(8), Ed25519PrivateKey.generate()), (b"", Ed25519PrivateKey.from_private_bytes(bytes(32))):
        assert await read(digest(public(NODE)), locator_of(HEAD, url, scope), key) == ("192.0.2.1:7700",)


def test_a_frozen_term_file_opens():
    assert stored_term(FROZEN) == TERM
