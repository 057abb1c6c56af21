"""A home whose certificate has expired rejoins with a token, and keeps its ID and weights."""

import datetime as dt
import re
from pathlib import Path
from unittest.mock import Mock

import pytest
from daemon.nodes import UTC_NOW, free_port, make_head
from support.daemons.homes import Cluster
from support.streams import model

from patchswarm.daemon.cli.cluster import joining
from patchswarm.daemon.cli.cluster.setup import join
from patchswarm.daemon.cli.serving.route import route
from patchswarm.daemon.cli.serving.serve import serve
from patchswarm.daemon.cli.weights.train import train
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.node.pki import enrollment, identity, invites, revocation
from patchswarm.daemon.serve.engine_command import EngineCommand
from patchswarm.protocol.wire.messages import ObjectKind


async def expire(cluster, name):
    own = cluster.nodes[name].identity
    await cluster.stop(name)
    issued = cluster.head.identity.issuing.issue(own.node_public_key, UTC_NOW - dt.timedelta(days=91))
    identity.write_membership(own.keys, *issued)
    return issued[1]


@pytest.mark.extended
async def test_an_expired_host_rejoins_even_after_a_crash_between_its_two_files(root, monkeypatch):
    monkeypatch.setattr(EngineCommand, "of", lambda *_, **__: Mock(placement=Mock(count=1)))
    monkeypatch.setattr("patchswarm.daemon.telemetry.logs.configure", Mock())
    monkeypatch.setattr("patchswarm.daemon.serve.main.run", Mock())
    async with Cluster(root) as cluster:
        before = await cluster.join("host")
        await cluster.served("host", (await cluster.publish(model(1))).version)
        expired, home, token = await expire(cluster, "host"), before.home, cluster.head.invite()
        assert "rejoined" in (await cluster.command("host", "join", token, "--site=host")).stdout
        (home.keys / identity.MEMBERSHIP).write_bytes(expired)
        line = "serve", "--join", token, "--stream=qwen", "--engine=vllm", f"--gateway-listen=127.0.0.1:{free_port()}"
        assert (await cluster.command("host", *line)).exit_code == 0, "the token's only use is this node's"
        await cluster.stop("head")
        assert not joining.refresh(home, token, ()), "a valid home needs no head"

        assert (await cluster.start("host")).driver.node == before.driver.node
        assert await cluster.served("host", 1) == model(1)
        await cluster.start("head")
        assert await cluster.served("host", (await cluster.publish(model(1, 1))).version) == model(1, 1)


@pytest.mark.extended
async def test_a_refused_rejoin_changes_neither_the_home_nor_the_token(root, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.telemetry.logs.configure", Mock())
    async with Cluster(root) as cluster:
        head, host = cluster.head, await cluster.join("host")
        await expire(cluster, "host")
        await head.driver.accept(ObjectKind.REVOCATION, revocation.revocation(head.identity, host.driver.node, None))
        keys = {path: path.read_bytes() for path in host.home.keys.iterdir()}
        for token, code, reason in [
            (head.invite(), Exit.REFUSED, "was revoked"),
            (make_head(root / "other").invite(), Exit.REFUSED, "another cluster"),
            (head.invite(publish="qwen"), Exit.REFUSED, "did not join as a publisher"),
            (head.invite()[:-3], Exit.BAD_INPUT, "damaged"),
        ]:
            result = await cluster.command("host", "join", token, "--site=host")
            assert (result.exit_code, reason in result.stderr) == (code, True), result.stderr
        assert keys == {path: path.read_bytes() for path in host.home.keys.iterdir()}
        assert not any(each.spent_by for each in invites.listing(head.home.invites))


@pytest.mark.parametrize("command", [join, route, serve, train])
def test_every_command_that_joins_has_the_flags_that_enrollment_advises(command):
    advised = set(re.findall(r"(?:pass|check) (--[a-z-]+)", Path(enrollment.__file__).read_text()))
    assert {"--address"} < advised <= {flag for each in command.params for flag in each.opts}
