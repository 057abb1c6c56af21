"""Plan and trace the largest open models at full size, without their weights."""
