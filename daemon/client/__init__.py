"""Clients of the local daemon, and the schemas and errors of its HTTP API."""
