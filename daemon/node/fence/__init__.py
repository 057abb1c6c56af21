"""Fence a replaced head with the conditional writes of the mirror's store."""
