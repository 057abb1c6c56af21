"""The head gives each version a number above all that may have been signed, and only to one publish."""

import itertools
from types import SimpleNamespace
from unittest import mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.errors import ConflictError, NotRisingError, RefusedError, UnreachableError
from patchswarm.daemon.node.publish.publisher import Publisher
from patchswarm.protocol.wire.manifest import Header, StreamRecord, Subject
from patchswarm.storage.catalog.database import Mark

KEY = Ed25519PrivateKey.generate()


class Head:
    """A publisher in epoch 2 of the stream "s". Each source of knowledge is an (epoch, version) or None."""

    def __init__(self, home):
        self.committed = self.manifest = self.header = self.claimed = None
        self.records = SimpleNamespace(
            streams={"s": StreamRecord("s", 2, KEY.public_key().public_bytes_raw())},
            head=lambda _: self.manifest and Mark(*self.manifest, b""),
            head_header=lambda _: self.header and Header(Subject.MANIFEST, "s", *self.header, b""),
            head_digest=lambda _: b"latest",
            deleted={},
        )
        self.view = SimpleNamespace(
            records=self.records,
            unconfirmed=lambda: "",
            is_seeding=lambda _: False,
            follows=lambda _: True,
            inherited=set(),
            engine_settings=lambda _: "latest",
        )
        self.driver = SimpleNamespace(
            view=self.view,
            fence=SimpleNamespace(confirm=mock.AsyncMock()),
            renewal=SimpleNamespace(is_copied=False),
            signed_before=SimpleNamespace(get=lambda _: self.claimed),
            catalog={},
        )
        context = SimpleNamespace(
            driver=self.driver, config=Config, mark=lambda _: self.committed and Mark(*self.committed, b"")
        )
        identity = SimpleNamespace(keys=home / "keys", publisher_key=KEY, ca_key=None)
        self.publisher = Publisher(identity, context, None, None)

    async def number(self, asked=None):
        async with self.publisher.reserve("s", asked) as reserved:
            return reserved.version


@pytest.fixture
def stub(tmp_path):
    return Head(tmp_path)


async def test_the_next_number_is_above_every_commit_header_and_claim(stub):
    for committed, header, claimed in itertools.product([None, (1, 9), (2, 3), (2, 4), (2, 5)], repeat=3):
        stub.committed = stub.manifest = committed
        stub.header, stub.claimed = max(filter(None, (committed, header)), default=None), claimed
        if newest := max((each[1] for each in (committed, header, claimed) if each and each[0] == 2), default=0):
            assert [await stub.number(asked) for asked in (None, newest + 1, 70)] == [newest + 1, newest + 1, 70]
            with pytest.raises(NotRisingError, match=f"the latest, {newest}:"):
                await stub.number(newest)


@pytest.mark.parametrize(
    ("committed", "manifest", "first"), [(None, None, 1), (7, 4, 8), (4, 7, 8), (7, 2**62 - 1, 2**62), (7, 2**62, 8)]
)
async def test_a_new_epoch_continues_the_numbers_unless_a_stolen_key_ran_them_up(stub, committed, manifest, first):
    stub.committed = committed and (1, committed)
    stub.manifest = stub.header = manifest and (1, manifest)
    assert [await stub.number(), await stub.number(2)] == [first, 2]


async def test_the_last_number_is_the_largest_signed_64_bit_integer(stub):
    stub.header = (2, 2**63 - 2)
    assert await stub.number() == 2**63 - 1
    stub.header = (2, 2**63 - 1)
    with pytest.raises(RefusedError, match="the maximum"):
        await stub.number()


@pytest.mark.parametrize("manifest", [None, (1, 9), (2, 4)])
async def test_a_head_that_lacks_the_manifest_of_its_last_commit_publishes_nothing(stub, manifest):
    stub.committed, stub.manifest = (2, 5), manifest
    with pytest.raises(RefusedError, match="its manifest is missing"):
        await stub.number()


async def test_a_head_that_may_not_be_the_only_signer_gets_no_number(stub):
    stub.claimed = (3, 1)
    with pytest.raises(RefusedError, match="has reached epoch 3"):
        await stub.number()
    stub.view.follows = lambda _: False
    with pytest.raises(RefusedError, match="does not follow"):
        await stub.number()
    stub.records.streams["s"] = StreamRecord("s", 3, bytes(32))
    with pytest.raises(RefusedError, match="another publisher key"):
        await stub.number()
    stub.driver.renewal.is_copied = True
    with pytest.raises(RefusedError, match="a copy of its home"):
        await stub.number()
    stub.driver.fence.confirm.side_effect = UnreachableError("replaced")
    with pytest.raises(UnreachableError, match="replaced"):
        await stub.number()


async def test_a_stream_has_one_reservation_at_a_time(stub):
    stub.committed = stub.manifest = stub.header = (2, 5)
    async with stub.publisher.reserve("s"):
        for _ in range(2):
            with pytest.raises(ConflictError, match="in progress"):
                await stub.number()
        assert (stub.publisher.holds_back("s"), stub.publisher.newest_made("s")) == (True, None)
    assert (stub.publisher.holds_back("s"), stub.publisher.newest_made("s")) == (False, (2, 5))
    assert await stub.number() == 6


@pytest.mark.parametrize(("given", "kept"), [(None, "latest"), ("", ""), ("new", "new")])
async def test_a_version_keeps_the_engine_settings_unless_it_has_its_own(stub, given, kept):
    async with stub.publisher.reserve("s", None, given) as reserved:
        assert reserved.engine_settings == kept


@pytest.mark.parametrize(("withdrawn", "suspect"), [(False, False), (True, False), (False, True)])
def test_a_slot_in_doubt_is_no_parent(stub, withdrawn, suspect):
    slot = SimpleNamespace(epoch=2, withdrawn=withdrawn, suspect=suspect)
    replica = SimpleNamespace(slots=SimpleNamespace(find={b"latest": slot}.get), current=lambda: slot)
    assert stub.publisher._parent("s", replica) is (None if withdrawn or suspect else slot)


@pytest.mark.parametrize(
    ("epoch", "deleted", "latest", "is_parent"),
    [(1, 0, (1, 9), True), (1, 1, (1, 9), False), (1, 0, (2, 9), False), (2, 0, (1, 9), False)],
)
def test_an_older_slot_is_a_parent_only_at_the_start_of_an_epoch(stub, epoch, deleted, latest, is_parent):
    slot = SimpleNamespace(epoch=epoch, withdrawn=False, suspect=False)
    replica = SimpleNamespace(slots=SimpleNamespace(find={}.get), current=lambda: slot)
    stub.records.deleted["s"], stub.manifest = deleted, latest
    assert stub.publisher._parent("s", replica) is (slot if is_parent else None)


def test_remembered_checksums_verify_only_the_version_that_they_came_from(stub):
    stub.publisher._last["s"] = b"made", b"checks", b"sums"
    assert stub.publisher._noted("s", SimpleNamespace(manifest=b"made")) == (b"checks", b"sums")
    assert stub.publisher._noted("s", SimpleNamespace(manifest=b"other")) == (b"", b"")
