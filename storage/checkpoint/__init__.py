"""Read checkpoint directories."""
