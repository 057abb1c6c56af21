"""A tiny language model, the reference engine that serves it, and their end-to-end check."""
