"""Answer API calls from the node's state."""
