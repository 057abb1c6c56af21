"""Durable metadata."""
