"""The end-to-end benchmark."""
