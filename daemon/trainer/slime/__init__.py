"""Read slime's delta folders as versions, and write them for hosts that still pull such folders."""
