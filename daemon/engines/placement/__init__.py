"""Find where each element of a checkpoint lies in an engine's parameters, and write or compare it there."""
