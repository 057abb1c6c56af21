"""Peer state and chunk exchange."""
