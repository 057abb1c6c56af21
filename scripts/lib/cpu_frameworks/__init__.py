"""Run training frameworks and Ray on a CPU, without a network."""
