"""Publish the checkpoint folders that appear in a trainer's output directory."""
