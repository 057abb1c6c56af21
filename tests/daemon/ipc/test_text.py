"""Text that is not UTF-8 is refused by name, wherever it enters."""

import asyncio
import os

import aiohttp
import pytest
from click.testing import CliRunner
from support.streams import model, write_tree

from patchswarm import Client
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.ipc.errors import InvalidRequestError

LATIN_1 = os.fsdecode(b"caf\xe9")


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("publish", ".", "--stream", "s", "--label", LATIN_1), "--label"),
        (("watch", ".", "--stream", "s", "--label", LATIN_1), "--label"),
        (("rollback", "--stream", "s", "--to", "1", "--label", LATIN_1), "--label"),
        (("versions", "--stream", "s", "--label", LATIN_1), "--label"),
        (("init", "--advertise", f"{LATIN_1}:7340"), "--advertise"),
        (("join", LATIN_1), "TOKEN"),
        (("gateway", "--lora", f"{LATIN_1}=s"), "--lora"),
    ],
)
def test_a_command_names_the_option(root, arguments, named):
    result = CliRunner().invoke(main, [*arguments, "--home", str(root / "home")])
    assert result.exit_code == Exit.USAGE
    assert named in result.stderr
    assert "UTF-8" in result.stderr


def test_a_path_that_config_toml_cannot_hold_leaves_no_home(root):
    arguments = ["init", "--site=a", "--listen=127.0.0.1:7340", "--slot-dir", str(root / LATIN_1)]
    result = CliRunner().invoke(main, [*arguments, "--home", str(root / "home")])
    assert result.exit_code == Exit.BAD_INPUT
    assert "slot_dir" in result.stderr
    assert not (root / "home").exists()


async def test_the_client_and_the_daemon_name_the_field(head, root):
    client, folder = Client(head.config.local.socket), write_tree(root / "1", model(1))
    for named, call in {
        "label": lambda: client.publish(folder, stream="s", label=LATIN_1),
        "directory": lambda: client.publish(root / LATIN_1, stream="s"),
        "name": lambda: client.status(LATIN_1),
    }.items():
        with pytest.raises(InvalidRequestError, match=f"{named} .*UTF-8"):
            await asyncio.to_thread(call)
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(head.config.local.socket))) as session:
        for label in (b"caf\xe9", rb"\udce9"):
            body = b'{"directory": "%s", "label": "%s"}' % (bytes(folder), label)
            headers = {"Content-Type": "application/json"}
            async with session.post("http://localhost/v1/streams/s/versions", data=body, headers=headers) as answer:
                assert answer.status == 400
    assert not head.driver.swarm.gossip.streams
