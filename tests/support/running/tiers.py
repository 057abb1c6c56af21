"""Sort tests into the tiers that CONTRIBUTING.md describes: unmarked, `extended` and `slow`."""

from collections import Counter

import pytest
from support import released

OLDER_RELEASES = released.RELEASES[:-1]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Mark the later cases of parametrized tests, and those whose parameter `release` is an older one."""
    cases = Counter()
    for item in items:
        cases[item.parent, item.originalname] += 1
        for tier in ("extended", "slow"):
            marker = item.get_closest_marker(f"{tier}_after")
            if marker and cases[item.parent, item.originalname] > marker.args[0]:
                item.add_marker(tier)
        if hasattr(item, "callspec") and item.callspec.params.get("release") in OLDER_RELEASES:
            item.add_marker("slow")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Keep the older releases, whose kernels take minutes to compile, in the release tier."""
    with pytest.MonkeyPatch.context() as patch:
        if not item.get_closest_marker("slow"):
            patch.setattr(released, "REFUSED", OLDER_RELEASES)
        return (yield)
