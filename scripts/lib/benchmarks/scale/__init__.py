"""The scale benchmark: the bookkeeping of a 1 TB model over a long history."""
