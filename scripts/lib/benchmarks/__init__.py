"""The programs behind the `scripts/bench_*` commands."""
