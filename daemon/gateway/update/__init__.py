"""Move the engine to a new version, and verify what it holds."""
