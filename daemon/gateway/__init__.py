"""A version-aware proxy that keeps an inference engine on the latest weights."""
