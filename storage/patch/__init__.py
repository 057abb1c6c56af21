"""Compare versions to produce patches and tensor deltas."""
