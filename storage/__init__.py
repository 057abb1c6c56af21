"""The storage layer: files, SQLite, slots and rebuilds. It is synchronous, and the daemon calls it in threads."""
