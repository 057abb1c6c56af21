"""Code that runs inside an inference engine: the vLLM and SGLang plugins, and in-place patching."""
