"""Measure what one training step costs real daemons."""
