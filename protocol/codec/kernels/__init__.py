"""What every compiled kernel needs: decorators, intrinsics, raw memory access and the cache on disk."""
