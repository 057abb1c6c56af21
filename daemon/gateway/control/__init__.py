"""Answer a trainer's control calls: pause, resume, abort, hold and weight update."""
