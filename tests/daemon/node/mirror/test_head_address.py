"""A replaced head tells its address to the remaining members and tokens, and to nobody else."""

import asyncio
import datetime as dt
import secrets
import time
from unittest import mock

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from daemon.single import Single
from golden.protocol_examples import public
from support.timing import until

from patchswarm.daemon.cli import app
from patchswarm.daemon.config import schema
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import HomeError, UnreachableError
from patchswarm.daemon.node.mirror import head_address
from patchswarm.daemon.node.mirror.state import roster, writer
from patchswarm.daemon.node.pki import enrollment
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.node.pki.issuers import invite_key_id
from patchswarm.daemon.node.pki.revocation import revocation
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.enrollment import decode_token
from patchswarm.protocol.wire.manifest import SERIAL_BITS, IssuedMembership, Issuer, NodeRecord
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.serialization import pack
from patchswarm.protocol.wire.signatures import sign

pytestmark = pytest.mark.virtual_clock

STRANGER = Ed25519PrivateKey.generate()


def holder(token):
    return decode_token(token).locator, STRANGER


def advertised(head):
    head.driver.announce_evidence()
    return head.driver.swarm.gossip.nodes[head.driver.node].locator


async def joined(heads, token):
    await enrollment.join(token, home := Home.at(heads.root / next(heads.names)), site="b", listen="")
    return Identity.load(home).node_key


def enrolled_elsewhere(head, issuing):
    key, now_s = Ed25519PrivateKey.generate(), int(time.time())
    issuer = sign(Issuer(public(issuing), now_s + 600), head.identity.ca_key)
    membership = sign(IssuedMembership(public(key), now_s + 600, issuer), issuing)
    record = NodeRecord(public(key), bytes(16), now_s << SERIAL_BITS, "b", (), (), membership)
    assert not head.driver.learn([(ObjectKind.NODE, sign(record, key))])
    return key


async def revoke(head, key_id):
    await head.driver.accept(ObjectKind.REVOCATION, revocation(head.identity, key_id, None))
    await head.driver.state_barrier.save()


async def who_finds_the_replacement(heads, readers, writes=1):
    """Return the readers that open any of its first objects."""
    found, done = set(), []
    head = Single(heads.restore().home, schema.Config.load(heads.home))

    async def put(bucket, path, data, put=head.driver.fence.put):
        await put(bucket, path, data)
        if path.startswith("addresses/"):
            for name, keys in readers.items():
                read = head_address.AddressReader()(head.driver.node, *keys)
                if await asyncio.gather(read, return_exceptions=True) == [head.driver.addresses]:
                    found.add(name)
            done.append(path)

    head.driver.fence.put = put
    async with head.running():
        await until(lambda: len(done) >= writes)
    return found


@pytest.fixture(autouse=True)
def slow_state(monkeypatch):
    """The state is not read before the start, and then takes longer than the other objects."""

    async def read(*arguments, read=writer._read):
        await asyncio.sleep(0.5)
        return await read(*arguments)

    monkeypatch.setattr(writer, "WAIT_S", 0)
    monkeypatch.setattr(writer, "_read", read)


@pytest.mark.extended
async def test_a_backup_from_before_the_rights_ended_tells_only_those_who_remain(heads, monkeypatch):
    tokens = {name: heads.invite() for name in ("valid", "spent", "withdrawn", "withdrawn elsewhere")}
    with monkeypatch.context() as patch:
        patch.setattr(enrollment, "_utc_now", lambda: dt.datetime.now(dt.UTC) - dt.timedelta(hours=1))
        tokens["expired"] = heads.invite()
    heads.back_up()
    async with heads.running() as head:
        readers = {name: holder(token) for name, token in (tokens | {"young": heads.invite()}).items()}
        readers["revoked"] = advertised(head), (key := await joined(heads, heads.invite()))
        readers["offline"] = advertised(head), enrolled_elsewhere(head, Ed25519PrivateKey.generate())
        heads.withdraw(tokens["withdrawn"])
        await revoke(head, invite_key_id(decode_token(tokens["withdrawn elsewhere"]).invite))
        await revoke(head, digest(public(key)))
        readers["revoked, with the latest record"] = advertised(head), key
        readers["never started"] = readers["spent"][0], await joined(heads, tokens["spent"])
    remaining = {"valid", "young", "offline", "never started"}
    assert await who_finds_the_replacement(heads, readers) == remaining
    heads.back_up()  # which is as young as the mirror's state
    monkeypatch.setattr(head_address, "_FIRST_MEMBERS", 1)
    assert await who_finds_the_replacement(heads, readers, writes=2) == remaining
    with pytest.raises(UnreachableError, match="this token or node is expired, spent"):
        await head_address.AddressReader()(head.driver.node, *readers["spent"])


@pytest.mark.extended
@pytest.mark.parametrize(("expired_days", "found"), [(1, set()), (36, {0, 20})])
async def test_a_recent_record_serves_unknown_members_unless_an_expired_node_may_have_it(heads, expired_days, found):
    readers, now_s = {}, int(time.time())
    roster.RosterFile(heads.home).update([{b"": {public(STRANGER): now_s - expired_days * 86400}}])
    async with heads.running() as head:
        await head.driver.state_barrier.save()
        for days in 0, 20, 36:
            with mock.patch("patchswarm.daemon.node.net.driver.time", **{"time.return_value": now_s - days * 86400}):
                readers[days] = head.driver.locator, STRANGER
    assert await who_finds_the_replacement(heads, readers) == found


@pytest.mark.extended
async def test_the_node_of_a_revoked_issuing_key_gains_nothing_from_the_latest_record(heads):
    async with heads.running() as head:
        keys = {"revoked": enrolled_elsewhere(head, issuing := Ed25519PrivateKey.generate())}
        keys["member"] = await joined(heads, heads.invite())
        await revoke(head, digest(public(issuing)))
        readers = {name: (advertised(head), key) for name, key in keys.items()}
    assert await who_finds_the_replacement(heads, readers) == {"member"}


async def test_members_find_a_head_whose_state_is_damaged(heads):
    async with heads.running() as head:
        readers = {"member": (advertised(head), await joined(heads, heads.invite()))}
    for path in heads.place.folder.glob("state/*/*"):
        path.write_bytes(b"damaged")
    assert await who_finds_the_replacement(heads, readers) == {"member"}


async def test_a_node_whose_join_failed_is_not_in_the_roster(heads):
    async with heads.running() as head:
        await head.driver.state_barrier.save()
        with heads.outage(), pytest.raises(UnreachableError):
            await joined(heads, heads.invite())
        await head.driver.state_barrier.save()
    assert [*roster.decode(roster.RosterFile(heads.home).data)[b""]] == [head.identity.node_public_key]


def command(heads, *arguments):
    result = CliRunner().invoke(app.main, [*arguments, "--home", str(heads.home.root)])
    assert result.exit_code == 0, result.output
    return result


def test_a_small_backup_of_90000_members_fits_a_secret_or_says_so(heads):
    members = {secrets.token_bytes(32): 2 * 10**9 + each for each in range(90_000)}
    (heads.home.invites / "members.roster").write_bytes(pack({b"": members}))
    result = command(heads, "backup", "--small", "-")
    assert (len(result.stdout_bytes) < 100_000, result.stderr) == (True, "")
    (heads.home.invites / "00.uses").write_text("\n".join(each.hex() for each in [*members][:35_000]))
    assert "exceeds the 1 MiB" in command(heads, "backup", "--small", "-").stderr


@pytest.mark.extended
async def test_the_mirror_has_the_members_that_a_backup_of_the_same_age_lacks(heads):
    async with heads.running():
        readers = {"member": (holder(token := heads.invite())[0], await joined(heads, token))}
    (heads.home.invites / "members.roster").unlink()
    heads.back_up()
    assert await who_finds_the_replacement(heads, readers) == {"member"}


async def test_members_find_a_head_whose_disk_is_full(heads, monkeypatch):
    readers = {"spent": holder(token := heads.invite())}
    heads.back_up()
    async with heads.running() as head:
        readers["member"] = holder(token)[0], await joined(heads, token)
        readers["revoked"] = advertised(head), (key := await joined(heads, heads.invite()))
        readers["valid"] = holder(heads.invite())
        await revoke(head, digest(public(key)))
    monkeypatch.setattr(roster, "write_private", full := mock.Mock(side_effect=HomeError("No space left on device")))
    assert await who_finds_the_replacement(heads, readers) == {"member", "valid"}
    monkeypatch.setattr(writer, "merge", full)
    assert await who_finds_the_replacement(heads, readers) == {"member"}


@pytest.mark.extended
async def test_an_audit_repairs_the_object_without_reading_the_roster_again(heads, monkeypatch):
    monkeypatch.setattr(roster, "remaining", remaining := mock.Mock(wraps=roster.remaining))
    async with heads.running() as head:
        path = heads.place.folder / head_address._path(head.driver.node)
        for _ in range(4):
            await until(path.exists)
            path.unlink()
        assert remaining.call_count <= 2  # the head adds itself


@pytest.mark.extended
async def test_invite_warns_of_a_token_that_an_unfenced_mirror_lacks(heads):
    async def warns():
        return "cannot find a head that has moved" in (await asyncio.to_thread(command, heads, "invite")).stderr

    schema.change(heads.home, {"mirror": {"fence": False}})
    assert await warns()
    async with heads.running():
        assert not await warns()
        with heads.outage():
            assert await warns()
