"""Encode, sign and announce new versions."""
