"""Forward requests to the engine, and label the responses with their version."""
