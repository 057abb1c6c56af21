"""The daemon's metrics, version timelines and alerts."""
