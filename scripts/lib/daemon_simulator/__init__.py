"""Run whole daemons on a virtual clock, under injected faults. See docs/internals/simulator.md."""
