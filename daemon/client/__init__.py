"""Clients of the local daemon."""
