"""Define what our processes exchange on one machine: the API's bodies and errors, and the tensor socket's messages."""
