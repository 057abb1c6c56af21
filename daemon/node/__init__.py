"""The daemon process: its assembly, its event loop and its service manager."""
