"""Train through restarts, power cuts and replacements of the head."""
