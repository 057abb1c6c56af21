"""Work beside the updates: scrubbing, retention and disk space."""
