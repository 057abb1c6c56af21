"""The nodes of a test's world check the same signatures, so each is checked once."""

import pytest
from simulator.trust import remembered_signatures


@pytest.fixture(autouse=True)
def _remembered_signatures():
    with remembered_signatures():
        yield
