"""Serve the socket on which trainers hand over tensors."""
