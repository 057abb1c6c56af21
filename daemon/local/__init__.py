"""The library that engines, trainers and scripts import."""
