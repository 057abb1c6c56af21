"""A trainer node's share of a model: its stored bytes and their encoding."""
