"""Membership and the exchange of signed metadata."""
