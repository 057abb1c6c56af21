"""Drivers that control inference engines, and the plugins that run in their workers."""
