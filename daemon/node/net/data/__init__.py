"""Data connections, which carry chunks and blocks, and the limits on their traffic."""
