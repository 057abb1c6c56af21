"""An object store or directory that the publisher fills and nodes read when no peer has a chunk."""
