"""Small checkpoints that llmcompressor and ModelOpt write, for scripts/suites/quantizers."""
