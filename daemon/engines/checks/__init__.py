"""Check that a delta or a reload left the weights that its version has."""
