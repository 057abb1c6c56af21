"""The daemon process. `node.py` assembles it from the packages in this folder."""
