"""Trainers and checkpoints that give the tests, the demo and the benchmarks weights to publish."""
