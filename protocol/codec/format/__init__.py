"""The chunk format, as the encoder and the decoder share it. See docs/internals/chunk-format.md."""
