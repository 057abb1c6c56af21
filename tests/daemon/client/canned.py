"""Something other than a daemon on a daemon's socket."""

import contextlib
import socket
import threading

from support.timing import PATIENCE_S


@contextlib.contextmanager
def someone_answering(path, text):
    """A server that answers one request with `text` and closes."""

    def answer():
        connection, _ = listener.accept()
        with connection:
            connection.recv(65536)
            connection.sendall(text)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65536):  # what the caller still had to say
                pass

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()
        thread = threading.Thread(target=answer)
        thread.start()
        yield
        thread.join(PATIENCE_S)
