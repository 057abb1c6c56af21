"""List, back up, restore and remove a node's state on disk."""
