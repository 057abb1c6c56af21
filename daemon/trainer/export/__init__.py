"""Turn a live model into a Hugging Face checkpoint: names, dtypes, quantization and side files."""
