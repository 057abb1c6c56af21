"""Stories in which a training run must outlive its head."""
