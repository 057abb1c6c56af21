"""Turn stored patches into the next version."""
