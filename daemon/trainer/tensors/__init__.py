"""Describe, read and write tensors and their shards, whichever framework holds them."""
