"""A slot on disk: its directories, its state file, and the logs that survive a crash."""
