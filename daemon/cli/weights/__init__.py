"""Commands that publish, fetch, verify and inspect versions."""
