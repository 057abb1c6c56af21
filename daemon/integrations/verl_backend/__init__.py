"""verl's rollout backend "patchswarm". Only `backend` imports verl and Ray."""
