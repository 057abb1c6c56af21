"""Run one engine on several nodes. The first node leads, and the others are its members."""
