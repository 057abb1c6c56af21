"""Install and start real vLLM and SGLang servers for tests, benchmarks and demos."""
