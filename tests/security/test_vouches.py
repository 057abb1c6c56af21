"""Whose delta checks the fleet believes, and for how long."""

import datetime as dt
from functools import partial

import pytest
from daemon.nodes import UTC_NOW
from support.timing import MS, until

from patchswarm.daemon.ipc.fleet import Registration
from patchswarm.daemon.node.pki import ca
from patchswarm.daemon.node.pki.issuers import invite_of, invite_to_renew
from patchswarm.daemon.node.pki.revocation import revocation
from patchswarm.daemon.node.service import fleet_service, vouches
from patchswarm.protocol.wire.enrollment import decode_token
from patchswarm.protocol.wire.manifest import CheckResult
from patchswarm.protocol.wire.messages import ObjectKind

A, B, C = (CheckResult(bytes([number]) * 16, b"\3") for number in range(3))


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(fleet_service, "_EXPIRY_S", 20 * MS)


async def report(node, result, head):
    node.node.service.hosts.register(result.key.hex(), Registration(check=result, ttl_s=600))
    await until(lambda: result in getattr(head.driver.swarm.gossip.nodes.get(node.driver.node), "checks", ()))


@pytest.mark.extended
async def test_only_witnesses_count_and_their_results_outlive_them_and_the_head(head, monkeypatch):
    token = (await head.command("invite", "--uses", "5")).stdout.strip()
    invite = decode_token(token).invite.hex()
    for verb, name in ("grant", token), ("withdraw", invite), ("grant", invite):
        assert (await head.command("vouch", verb, name)).returncode == 0
        assert (invite in (await head.command("vouch", "list")).stdout) == (verb == "grant")
    with monkeypatch.context() as patch:
        patch.setattr(ca, "issue", partial(ca.issue, invite=decode_token(token).invite))
        witness = await head.add("witness")
    other = await head.add("other")
    monkeypatch.setattr(other.driver, "set_checks", lambda own, _, tell=other.driver.set_checks: tell(own, (B,)))
    await report(other, B, head)
    await report(other, CheckResult(A.key, failed=True), head)
    await report(witness, A, head)
    await until(other.vouched)
    assert head.vouched() == other.vouched() == [A]
    assert "on the head" in (await other.command("vouch", "grant", other.driver.node.hex())).stderr
    assert "not a witness" in (await head.command("vouch", "withdraw", other.driver.node.hex())).stderr
    assert "check passed" in (await other.command("vouch", "list")).stdout

    await witness.stop()
    await head.stop()
    await other.stop()
    async with other.again() as again:
        assert again.vouched() == [A]
    async with head.again() as again:
        await report(again, C, again)
        await until(lambda: again.vouched() == [A, C])
        again.driver.publish(ObjectKind.REVOCATION, revocation(head.identity, witness.driver.node, None))
        await until(lambda: again.vouched() == [CheckResult(A.key), C])
        assert again.node.service.hosts.vouches().revocations == 1


@pytest.mark.extended
@pytest.mark.parametrize("publishes", [False, True])
async def test_a_renewal_keeps_the_invite_unless_that_could_give_the_right_to_publish(head, monkeypatch, publishes):
    token = (await head.command("invite", "--uses", "5", *["--publish=s"] * publishes)).stdout.strip()
    invite, issue = decode_token(token).invite, ca.issue

    def enroll(*arguments, **_):
        monkeypatch.setattr(ca, "issue", issue)
        return issue(*arguments, invite=invite)

    monkeypatch.setattr(ca, "issue", enroll)
    member = await head.add("old", enrolled=UTC_NOW - dt.timedelta(days=60))
    records, first = member.driver.swarm.gossip.nodes, member.identity.membership
    await until(lambda: records[member.driver.node].membership != first)
    assert invite_of(first) == invite
    assert invite_of(records[member.driver.node].membership) == (b"" if publishes else invite)


async def test_the_oldest_result_makes_way_and_stays_away(head, monkeypatch):
    monkeypatch.setattr(vouches, "MAX_CHECKS", 2)
    for result in (A, B, C):
        await report(head, result, head)
    for _ in range(2):
        await head.node.service.hosts.set_witness("ab" * 32, granted=True)
        assert head.vouched() == [B, C]


def test_a_renewal_drops_an_invite_that_another_issuer_named():
    key, certificate = ca.make_authority(UTC_NOW)
    public, head, other = (
        ca.public_key_of(certificate),
        ca.Issuing(key, certificate),
        ca.make_issuer(key, certificate, UTC_NOW),
    )
    by_head, by_other = (each.issue(public, UTC_NOW, invite=b"i" * 8)[1] for each in (head, other))
    assert invite_to_renew(by_head, public, other) == invite_to_renew(by_other, public, other) == b"i" * 8
    assert invite_to_renew(by_other, public, head) == b""
