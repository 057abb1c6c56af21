"""Keep what a head has decided since its backup in the mirror, for the head that replaces it."""
