"""Run real gateways between modeled engines, daemons and clients, in simulated time and with injected faults."""
