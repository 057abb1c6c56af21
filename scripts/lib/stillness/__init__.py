"""Study how many served weights an optimizer step changes."""
