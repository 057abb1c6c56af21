"""The daemon layer: sockets, tasks, HTTP, the command line and configuration."""
