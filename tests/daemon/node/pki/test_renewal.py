"""Standing: certificates renew by themselves over the link to whoever issues; nobody else's word is taken for one."""

import asyncio
import datetime as dt
import re

import pytest
from daemon.nodes import UTC_NOW, free_port, make_head
from daemon.single import Single, head_of, member_of
from support.timing import until

from patchswarm.daemon.node.net.node_record import remembered
from patchswarm.daemon.node.pki import ca, renewal
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.protocol.gossip.membership import Members, verify_membership
from patchswarm.protocol.wire.manifest import NodeRecord
from patchswarm.protocol.wire.messages import ObjectKind, Renewed
from patchswarm.protocol.wire.signatures import peek

DAYS = dt.timedelta(days=1)


def days_left(home):
    return (Identity.load(home).not_after - dt.datetime.now(dt.UTC)) / DAYS


@pytest.mark.extended
async def test_an_old_certificate_is_renewed_over_the_link_and_shown_from_then_on(root):
    async with head_of(root) as head, member_of(head, root, enrolled=UTC_NOW - 60 * DAYS) as member:
        assert member.identity.not_after < UTC_NOW + 31 * DAYS  # as loaded before the start
        await until(lambda: days_left(member.home) > 89)
        name = member.identity.node_id

        def renewed_everywhere():
            record = head.driver.swarm.gossip.nodes[name]
            ends = verify_membership(record.membership, head.identity.ca_public_key).not_after
            return ends > (UTC_NOW + 89 * DAYS).timestamp()

        await until(renewed_everywhere)
        assert list(member.driver.renewal.problems()) == []


async def test_a_young_certificate_is_left_alone(head, member):
    before = (member.home.keys / "node.crt").read_bytes()
    await until(lambda: list(member.driver.swarm.connected()))
    await member.driver.renewal._renew(UTC_NOW)
    assert member.driver.renewal._life(dt.datetime.now(dt.UTC)) < renewal.RENEW_AT
    assert (member.home.keys / "node.crt").read_bytes() == before


async def test_the_head_renews_itself(root):
    made = make_head(root / "h", now=UTC_NOW - 60 * DAYS)
    config_text = made.home.config.read_text()
    async with Single(made.home, made.config).running():
        await until(lambda: days_left(made.home) > 89)
    assert made.home.config.read_text() == config_text


async def test_while_nobody_renews_the_node_goes_on_and_says_so(root):
    async with head_of(root) as head:
        pass
    async with member_of(head, root, enrolled=dt.datetime.now(dt.UTC) - 70 * DAYS) as member:
        (problem,) = member.driver.renewal.problems()
        assert re.search(r"20\.0 days.*renew", problem)


@pytest.mark.extended
async def test_a_certificate_for_another_key_or_by_another_ca_is_not_taken(root):
    async with head_of(root) as head, member_of(head, root, enrolled=UTC_NOW - 60 * DAYS) as member:
        await until(lambda: days_left(member.home) > 89)  # so that the head sends no more
        before = (member.home.keys / "node.crt").read_bytes()
        stranger = make_head(root / "stranger").identity
        far = dt.timedelta(days=300)
        mine = member.identity.node_public_key
        for issuing, key in ((head.identity.issuing, head.identity.node_public_key), (stranger.issuing, mine)):
            certificates, membership = issuing.issue(key, UTC_NOW, far)
            await member.driver.renewal.renewed(Renewed(ca.to_der(certificates), membership))
        await member.driver.renewal.renewed(Renewed(b"\x30\x82\x00\x01", member.identity.membership))
        assert (member.home.keys / "node.crt").read_bytes() == before


async def test_of_two_answers_that_arrive_together_the_longer_certificate_stays(head):
    node, now = head.identity.node_public_key, dt.datetime.now(dt.UTC)
    issued = [head.identity.issuing.issue(node, now + dt.timedelta(minutes=later)) for later in (2, 1)]
    answers = [Renewed(ca.to_der(certificates), membership) for certificates, membership in issued]
    await asyncio.gather(*map(head.driver.renewal.renewed, answers))
    (longer,), membership = issued[0]
    stored = Identity.load(head.home)
    assert (stored.certificate, stored.membership) == (longer, membership)
    assert head.driver.renewal.ends_at == longer.not_valid_after_utc.timestamp()


async def test_an_issuer_gives_one_node_one_certificate_at_a_time(head, member):
    await until(lambda: list(head.driver.swarm.connected()))
    told = []
    head.driver.renewal._tell = lambda number, message: told.append(message)
    (link,) = head.driver.swarm.connected()
    head.driver.renewal.asked(link.number)
    head.driver.renewal.asked(link.number)
    assert len(told) == 1
    member.driver.renewal.asked(next(iter(member.driver.swarm.peers)))  # holds no issuing key: says nothing


async def test_a_record_is_dated_by_its_serial(head):
    record = peek(head.driver._record.sign(), NodeRecord)
    assert abs((record.serial >> 24) - dt.datetime.now(dt.UTC).timestamp()) < 60


@pytest.mark.extended
async def test_a_node_that_was_away_for_days_finds_the_others_where_it_left_them(head, root, monkeypatch):
    """All it knew is out of date by then, and its only seed is gone: it still knows where others were."""
    other_address = f"127.0.0.1:{free_port()}"
    async with (
        member_of(head, root, "other", listen=other_address) as other,
        member_of(head, root, "away") as away,
    ):
        await until(lambda: other.driver.node in away.driver.swarm.gossip.nodes)
        await until(lambda: any(kind is ObjectKind.NODE for kind, _, _ in away.catalog.objects()))
        await until(lambda: other_address in remembered(away.catalog))
        await away.stop()
        await head.stop()
        monkeypatch.setattr(Members, "is_gone", lambda self, record: self.unix_s and record.serial < later)
        later = other.driver.swarm.gossip.nodes[other.driver.node].serial + 1
        other.driver._announce_record()
        async with away.again() as again:
            await until(lambda: any(link.node == other.driver.node for link in again.driver.swarm.connected()))
