"""Keep this host's copy of a stream current."""
