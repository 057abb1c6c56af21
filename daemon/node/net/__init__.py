"""Peer connections."""
