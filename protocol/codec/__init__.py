"""Encode and decode chunks, which hold exact differences between two checkpoints or whole ranges of one."""
