"""A version-aware proxy in front of an inference engine."""
