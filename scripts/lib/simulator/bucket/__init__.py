"""Run the job of `scripts/bench fleet` in the simulator, and compare it with deltas in a bucket."""
