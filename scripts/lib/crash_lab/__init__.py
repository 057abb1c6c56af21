"""Kill real daemons and engines at random moments, for `scripts/chaos/crash`."""
