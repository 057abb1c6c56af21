"""The soak run: real daemons, gateways and HAProxy under load, with preempted hosts or a schedule of faults."""
