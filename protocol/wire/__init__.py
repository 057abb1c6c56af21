"""Messages and signed formats."""
