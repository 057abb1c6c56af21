"""The daemon side of publishing from several trainer nodes."""
