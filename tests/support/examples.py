"""How many random examples a test tries. The default run's hypothesis profile, `quick`, takes a quarter of them."""

from hypothesis import settings


def examples(count):
    """Return the selected profile's share of the full run's `count`."""
    return max(1, count * settings().max_examples // settings.get_profile("patchswarm").max_examples)
