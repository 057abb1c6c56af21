"""Write the logs of every process."""
