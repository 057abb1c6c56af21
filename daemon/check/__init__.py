"""Test weight updates on the user's own engine and model, for `patchswarm check`."""
