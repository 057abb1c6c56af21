"""What tests of the trainer side share."""

import os
import subprocess
import sys
import time

import pytest
from support.daemons.local_api import api, local_config
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import head, loop_factory, staging

from patchswarm.daemon.trainer.publisher import Publisher

__all__ = ["api", "head", "local_config", "loop_factory", "staging"]


@pytest.fixture
def publisher(head, staging):
    return Publisher(STREAM, client=head.client, staging=staging)


@pytest.fixture
def base(tmp_path):
    from support.trainers.hf_models import save_base  # imports torch

    return save_base(tmp_path / "base")


@pytest.fixture
def environment(head, staging):
    return os.environ | {
        "PATCHSWARM_SOCKET": str(head.socket),
        "PATCHSWARM_STAGING": str(staging),
        "GLOO_SOCKET_IFNAME": "lo",
    }


@pytest.fixture
def run_ranks(environment, tmp_path):
    """Run a script as one rank for each of `pythons`. Its arguments are the rank and a path."""

    def run(script, path=tmp_path / "ranks", pythons=((sys.executable, "-P"),) * 2):
        ranks = [
            subprocess.Popen([*python, "-c", script, str(rank), path], env=environment)
            for rank, python in enumerate(pythons)
        ]
        try:
            while None in (codes := [rank.poll() for rank in ranks]) and not any(codes):
                time.sleep(0.02)
            assert codes == [0] * len(ranks)
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()

    return run
