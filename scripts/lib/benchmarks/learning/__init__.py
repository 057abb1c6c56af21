"""Compare what a model learns on TRL's own generation and on a fleet."""
