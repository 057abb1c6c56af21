"""Commands that create, join, leave and administer a cluster."""
