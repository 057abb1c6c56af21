"""Logs, metrics, timelines and alerts."""
