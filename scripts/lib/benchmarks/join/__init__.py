"""`scripts/bench join`: what it costs to bring new hosts to the latest version."""
