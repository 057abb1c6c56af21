"""The protocol layer: the codec and all decisions, without I/O, a clock or randomness."""
