"""Fixtures for fleets of several releases."""

import pytest
from support import forking
from support.patient_peers import apply


@pytest.fixture
def patient_peers(monkeypatch):
    """Keep a stall of the machine from causing a strike, in this process and in the daemons that it forks."""
    apply(monkeypatch.setattr)
    monkeypatch.setattr(forking.Popen, "patient_peers", True)
