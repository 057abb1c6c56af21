"""Measure a host and an engine's rank with real steps of a 1 TB model that is stored nowhere."""
