"""Where the new home of `patchswarm train` listens."""

import sys
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.cli.cluster import setup
from patchswarm.daemon.cli.weights import train
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.telemetry import logs

PROXY = "--proxy=http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("given", "listen"),
    [
        ([PROXY], ""),
        ([], "0.0.0.0:0"),
        ([PROXY, "--listen=:0"], "0.0.0.0:0"),
        ([PROXY, "--advertise=127.0.0.1"], "0.0.0.0:0"),
        ([PROXY, "--no-proxy=127.0.0.0/8"], "0.0.0.0:0"),
    ],
)
def test_behind_a_proxy_it_only_dials_out_unless_told_otherwise(root, monkeypatch, given, listen):
    token = Mock(publish=("qwen", "a"), invite=b"invite")
    monkeypatch.setattr("patchswarm.protocol.wire.enrollment.decode_token", lambda _: token)
    monkeypatch.setattr(logs, "configure", Mock())
    monkeypatch.setattr(train, "_with_port", lambda address: address)
    monkeypatch.setattr(setup, "enroll", enroll := Mock(side_effect=BadInputError("far enough")))
    line = ["train", "--dir", str(root / "homes"), *given, sys.executable]
    assert "far enough" in CliRunner().invoke(main, line, env={"PATCHSWARM_JOIN_TOKEN": "token"}).stderr
    assert enroll.call_args.kwargs["listen"] == listen
