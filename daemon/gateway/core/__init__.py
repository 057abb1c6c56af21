"""Own the gateway's state. Nothing here does I/O, reads a clock or awaits."""
