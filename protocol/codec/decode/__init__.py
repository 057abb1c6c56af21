"""Turn chunks back into changed positions and values."""
