"""Run a whole rollout host in one process tree: the daemon, an inference engine and its gateway."""
