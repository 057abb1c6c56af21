"""Check that a delta or a reload gave the engine the weights of the intended version."""
