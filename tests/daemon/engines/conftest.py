"""Fixtures import torch only when a test asks for them, because it is optional."""

import pytest
from support.timing import MS


@pytest.fixture
def rig(tmp_path, monkeypatch):
    from daemon.engines.rig import Rig

    from patchswarm.daemon.engines import worker
    from patchswarm.daemon.gateway.update import loader

    made = Rig(tmp_path)
    monkeypatch.setattr(worker, "_fetch", made.fetch)
    monkeypatch.setattr(worker, "_fetch_sums", made.fetch_sums)
    monkeypatch.setattr(loader, "_POLL_S", MS)
    monkeypatch.setattr(loader, "_GENERATE_S", 0)
    return made
