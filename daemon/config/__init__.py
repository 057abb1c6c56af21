"""Parse, validate and reload config.toml."""
