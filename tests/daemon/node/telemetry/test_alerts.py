"""Alerts about a silent publisher."""

import re
import time
from types import SimpleNamespace

from support.checkpoints import model, write

from patchswarm.daemon.node.telemetry import alerts


async def test_silence_counts_from_the_start_of_the_stream_and_not_of_the_daemon(head, tmp_path, monkeypatch):
    now_s = time.monotonic() + 3600
    monkeypatch.setattr(alerts, "time", SimpleNamespace(time=time.time, monotonic=lambda: now_s))
    await head.publish("qwen", write(tmp_path / "model", model(layers=1)))
    head.driver.swarm.gossip.beacons.clear()
    assert "heard" not in "".join(head.node.service.node().problems)
    now_s += 90
    assert re.search(r"heard.* 90 s", "".join(head.node.service.node().problems))
