"""The RL demo: a real trainer, two real engines and one endpoint on loopback."""
