"""The scale benchmark: terabyte bookkeeping, cost per GiB, and joins under constant publishing."""
