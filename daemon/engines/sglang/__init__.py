"""Code that runs in SGLang's schedulers. `sglang_plugin` registers it."""
