"""A real one-node Kubernetes in its own namespaces, and this project's images for it. It needs root."""
