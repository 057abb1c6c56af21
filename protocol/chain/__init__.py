"""Choose the patches that lead to a version."""
