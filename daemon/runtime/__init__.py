"""Process helpers: threads, the allocator and file locks."""
