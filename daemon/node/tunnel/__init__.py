"""Carry a router's connections to gateways over connections that the gateways' hosts dialed."""
