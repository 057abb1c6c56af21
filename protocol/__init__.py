"""The protocol layer: the codec and all decisions, without sockets, a clock or randomness.

The only files that it reads and writes are the codec's compiled kernels; see `codec/kernels/kernel_cache.py`.
"""
