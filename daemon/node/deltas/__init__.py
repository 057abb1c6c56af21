"""Make what a local engine fetches in place of whole files: deltas, and excerpts of single tensors."""
