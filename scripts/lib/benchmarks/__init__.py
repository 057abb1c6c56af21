"""The programs behind the `scripts/bench` command."""
