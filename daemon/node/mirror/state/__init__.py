"""Mirror the changes to a head's state since its backup, for the head that replaces it."""
