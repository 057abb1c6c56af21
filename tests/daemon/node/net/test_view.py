"""What a node tells its operator about the swarm."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from daemon.nodes import free_port
from daemon.single import member_of
from support.timing import until

from patchswarm.daemon.cli.monitoring.status import status
from patchswarm.daemon.node.net.view import View
from patchswarm.protocol.wire.manifest import Head, NodeRecord


@pytest.mark.extended
async def test_status_warns_of_a_site_in_which_nobody_can_be_dialed(head, root):
    assert not list(head.driver.view.warnings())
    async with member_of(head, root, "host", site="c"):
        await until(lambda: list(head.driver.view.warnings()))
        printed = await asyncio.to_thread(CliRunner().invoke, status, ["--socket", str(head.config.local.socket)])
        assert "warning: no node can be dialed at site c, " in printed.output
        async with member_of(head, root, "neighbor", site="c", listen=f"127.0.0.1:{free_port()}"):
            await until(lambda: not list(head.driver.view.warnings()))


def test_a_host_that_only_asks_for_one_band_while_it_joins_another_stream_is_no_synced_copy():
    held, copied = (Head(stream, 1, 1, bytes(32)) for stream in ("qwen", "other"))

    def host(slot_head):
        return NodeRecord(bytes(32), bytes(16), 1, "a", (), (held,), b"", on_demand=True, slot_heads=(slot_head,))

    view = Mock(records=SimpleNamespace(nodes={b"on demand": host(held), b"joining": host(copied)}))
    View.synced_elsewhere(view, "qwen")
    assert view.holdings().only.call_args.args[1:] == (b"on demand",)
