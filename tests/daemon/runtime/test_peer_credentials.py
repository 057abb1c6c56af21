"""A process is named without its arguments, apart from our own subcommand."""

from pathlib import Path

import pytest

from patchswarm.daemon.runtime.peer_credentials import describe_process


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("/env/bin/python3.11 /env/bin/patchswarm pull --stream a", "patchswarm pull"),
        ("python -P -m patchswarm.daemon serve --join TOKEN", "patchswarm serve"),
        ("patchswarm pin 3", "patchswarm pin"),
        ("python train.py --login patchswarm secret now", "other"),
        ("ssh patchswarm secret now", "other"),
    ],
)
def test_only_our_subcommand_is_shown(monkeypatch, line, name):
    files = {"cmdline": line.replace(" ", "\0").encode() + b"\0", "comm": b"other\n"}
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", lambda path: files[path.name])
        described = describe_process(7)
    assert described == f"{name} (process 7)"
