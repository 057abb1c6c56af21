"""Check that the engine, and the files that it loads from, hold the version that is served."""
