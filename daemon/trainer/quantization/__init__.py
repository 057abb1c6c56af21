"""Quantize the weights of a planned checkpoint to the format that engines serve."""
