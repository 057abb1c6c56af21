"""What the benchmarks and the labs share: options, process counters and targets."""
