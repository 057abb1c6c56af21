"""Report from a trainer's processes to the demo."""

from __future__ import annotations

import json
import os
import xmlrpc.client
from typing import Any


def report(kind: str, **fields: Any) -> None:
    """Call a method of the demo's run, and wait for it."""
    with xmlrpc.client.ServerProxy(os.environ["DEMO_RL_URL"]) as demo:
        demo.report(kind, json.dumps(fields))
