"""Keep a router's server list equal to the fleet's usable gateways."""
