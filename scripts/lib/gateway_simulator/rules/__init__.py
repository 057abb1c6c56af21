"""Judge a gateway from outside: by what its engine really does, by its responses and by its status."""
