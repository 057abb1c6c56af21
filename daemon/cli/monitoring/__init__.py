"""Commands that show the state of a node or the fleet."""
