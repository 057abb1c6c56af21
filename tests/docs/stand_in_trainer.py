"""Publish STEPS + 1 versions for the stand-in engine, and demand each of them at the router, as verl would."""

import json
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from patchswarm import Publisher

if __name__ == "__main__":
    publisher, random = Publisher("policy", retry_s=600), np.random.default_rng(0)
    weights = random.normal(size=1 << 20).astype(np.float32)
    (folder := Path("checkpoint")).mkdir()
    (folder / "config.json").write_text("{}")
    for step in range(int(sys.argv[1]) + 1):
        weights[step::100] *= 1.001
        save_file({"embed": weights}, folder / "model.safetensors")
        (folder / "weights.txt").write_text(str(step))
        version = publisher.publish(folder)
        body = {"model": "policy", "prompt": "a", "max_tokens": 1, "weight_version": {"min_version": version}}
        request = urllib.request.Request(
            "http://127.0.0.1:8100/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        router_due_s = time.monotonic() + 120
        while True:
            time.sleep(1)
            try:
                with urllib.request.urlopen(request) as answer:
                    assert int(json.load(answer)["choices"][0]["text"]) == step
                break
            except urllib.error.HTTPError as error:
                if error.code not in {409, 503}:  # no host has the version yet
                    raise
            except urllib.error.URLError as error:
                # Before the first answer, the router may still be starting.
                if step or not isinstance(error.reason, ConnectionRefusedError) or time.monotonic() > router_due_s:
                    raise
