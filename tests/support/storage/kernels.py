"""Count how often a kernel's argument types are looked up."""


class CountedKernel:
    """Stands in for a kernel. Calls of its compiled variants do not count."""

    def __init__(self, kernel):
        self._kernel, self.dispatches = kernel, 0

    def __call__(self, *arguments):
        self.dispatches += 1
        return self._kernel(*arguments)

    def __getattr__(self, name):
        return getattr(self._kernel, name)
