"""Decorators, intrinsics, raw memory access and the disk cache for compiled kernels."""
