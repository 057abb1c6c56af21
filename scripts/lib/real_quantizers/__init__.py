"""Small checkpoints that llmcompressor and ModelOpt write, for scripts/test_quantizers."""
