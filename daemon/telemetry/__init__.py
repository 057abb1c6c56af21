"""Write the logs of every process, and the metrics that several export."""
