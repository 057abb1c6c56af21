"""Handle requests: check the caller, forward to the engine, and answer control calls."""
