"""Encode and decode the chunks of snapshots in kernels, which call Python only for zstd and lz4."""
