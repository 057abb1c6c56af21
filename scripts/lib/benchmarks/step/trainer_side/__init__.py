"""Measure what a step of 1 TB costs on the trainer's nodes."""
