"""Turn the differences between two versions into chunks."""
