"""Labels and sites from a running fleet stay text on a terminal."""

import asyncio
import json

import pytest
from click.testing import CliRunner
from daemon.single import head_of, member_of
from local_fleet import Node
from rich.console import Console
from support.streams import model, write_tree
from support.timing import until

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.cli.monitoring.status_screen import picture
from patchswarm.daemon.ipc.schemas import StreamFiles, StreamState, StreamStatus, VersionInfo

TEXT = "[/b]é\x1b[2J\x9b\n\u202e"
SHOWN = r"[/b]é\x1b[2J\x9b\n\u202e"


def test_the_live_screen_says_how_far_the_files_are_behind_and_why_they_were_rebuilt():
    current = VersionInfo(
        stream="qwen", epoch=1, version=9, label="", manifest="m", size_bytes=1, proven=False, on_demand=True
    )
    files = StreamFiles(version=4, pending_steps=5, pending_bytes=500, rebuild_reason=TEXT)
    status = StreamStatus(stream="qwen", state=StreamState.CURRENT, current=current, head=None, lag=0, files=files)
    screen = Console(width=200, record=True)
    screen.print(picture([status], [], []))
    text = screen.export_text()
    assert "on demand" in text
    assert (
        f"qwen: files at version 4, 5 steps behind (500 B of patches), rebuilt when needed; last rebuild: {SHOWN}"
        in text
    )


@pytest.mark.extended
async def test_control_characters_and_markup_are_shown_literally(root):
    async def output(line):
        arguments = [*line.split(), f"--home={head.home.root}"]
        return (await asyncio.to_thread(CliRunner().invoke, main, arguments, color=True)).stdout

    async with head_of(root) as head, member_of(head, root, site=TEXT):
        await head.publish("qwen", write_tree(root / "1", model(1)), label=TEXT)
        await until(head.node.service.peers)
        for line in ("versions --stream qwen", "peers", "status"):
            assert SHOWN in await output(line)
        head.node.replicas["qwen"].slots.doubts.add((0, 0), (1, 1), TEXT)
        lines = (await output("status")).splitlines()
        durability, doubt = [line for line in lines if line.startswith("qwen:") and "baseline" not in line]
        assert durability.endswith("; version 1 is safe from the loss of all hosts and trainer nodes")
        assert doubt.startswith("qwen: weights of versions up to 1 that were read before")
        assert doubt.endswith(SHOWN)
        (document,) = (await asyncio.to_thread(Node(root, "head", "").command, "peers", "--json")).stdout.splitlines()
        assert document.isprintable()
        assert json.loads(document)["peers"][0]["site"] == TEXT
        screen = Console(width=200, record=True)
        screen.print(picture([], head.node.service.peers(), [TEXT]))
        assert screen.export_text().count(SHOWN) == 2
