"""Materialized versions on this host."""
