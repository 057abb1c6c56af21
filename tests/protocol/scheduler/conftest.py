"""The download plans that the scheduler's tests start from."""

import pytest
from support.protocol.plans import RELAYS, plan_of


@pytest.fixture
def plans():
    """The plans of all relays of site a."""
    return {me: plan_of("a", me) for me in RELAYS["a"]}


@pytest.fixture
def plan(plans):
    """The plan of the first relay."""
    return plans[RELAYS["a"][0]]
