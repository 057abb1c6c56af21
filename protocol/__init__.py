"""The protocol layer: the codec and the swarm's decisions, without sockets, a clock or randomness.

The only files that it reads and writes are the codec's compiled kernels; see `codec/kernels/kernel_cache.py`.
"""
