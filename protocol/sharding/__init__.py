"""Formats and hashing for versions that several trainer nodes publish together."""
