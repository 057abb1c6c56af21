"""Make deltas and excerpts of single tensors, which a local engine fetches instead of whole files."""
