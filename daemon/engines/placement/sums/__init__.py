"""Element sums of placements, computed where their memory is. All three kernels follow the same plans."""
