"""Decide which chunk is requested from which peer."""
