"""Hand tensors to the local daemon through bounded shared memory."""
