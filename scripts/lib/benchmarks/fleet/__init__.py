"""One training job on a fleet in three sites, with patchswarm and with deltas in a bucket."""
