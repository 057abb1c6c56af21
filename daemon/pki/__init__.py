"""Keys, certificates and enrollment."""
