"""A world of whole nodes."""
