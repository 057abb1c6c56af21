"""Collect cycles less often in every Python that has this folder on its path, so that it imports torch faster."""

import gc

gc.set_threshold(100_000)
