"""Drivers that control inference engines over HTTP."""
