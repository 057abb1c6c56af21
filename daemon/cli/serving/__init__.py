"""Commands that run engines, gateways and routers."""
