"""What a node tells its operator about the swarm."""

import asyncio

import pytest
from click.testing import CliRunner
from daemon.nodes import free_port
from daemon.single import member_of
from support.timing import until

from patchswarm.daemon.cli.monitoring.status import status


@pytest.mark.extended
async def test_status_warns_of_a_site_in_which_nobody_can_be_dialed(head, root):
    assert not list(head.driver.view.warnings())
    async with member_of(head, root, "host", site="c"):
        await until(lambda: list(head.driver.view.warnings()))
        printed = await asyncio.to_thread(CliRunner().invoke, status, ["--socket", str(head.config.local.socket)])
        assert "warning: no node can be dialed at site c, " in printed.output
        async with member_of(head, root, "neighbor", site="c", listen=f"127.0.0.1:{free_port()}"):
            await until(lambda: not list(head.driver.view.warnings()))
