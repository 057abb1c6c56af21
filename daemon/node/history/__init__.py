"""Older versions: rebuilding, pins and rollback."""
