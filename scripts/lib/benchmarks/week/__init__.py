"""A week of a fleet in small: what restarts, outages and new hosts cost."""
