"""BLAKE3 and XXH3 as kernels."""
