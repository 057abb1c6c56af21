"""A member that says whatever a test wants, over a real connection to a real daemon."""

import asyncio
import contextlib
import time

from daemon.nodes import make_member
from support.timing import PATIENCE_S

from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.protocol.wire.framing import FrameDecoder, encode_frame
from patchswarm.protocol.wire.manifest import SERIAL_BITS, NodeRecord
from patchswarm.protocol.wire.messages import Hello, decode_message, encode_message
from patchswarm.protocol.wire.signatures import sign


class RawMember:
    """Holds a valid certificate and membership, and keeps to nothing else."""

    def __init__(self, head, root):
        self.head = head
        self.own = Identity.load(make_member(head, root))
        self.serial = 0
        self.heard = []
        self.decoder = FrameDecoder()

    async def dial(self, connect=None):
        """Connect until the head stops, at the latest. `connect(port)` may supply the socket."""
        where = {"sock": connect(self.head.port)} if connect else {"host": "127.0.0.1", "port": self.head.port}
        tls = {"ssl": self.own.client_tls(), "server_hostname": "127.0.0.1"}
        self.reader, self.writer = await asyncio.open_connection(**where, **tls)
        return await self.head.enter(contextlib.aclosing(self))

    def record(self, *, site="b", addresses=(), incarnation=bytes(16), membership=None):
        """A new record of its own, dated now."""

        self.serial += 1
        serial = (int(time.time()) << SERIAL_BITS) + self.serial
        own = self.own
        record = NodeRecord(own.node_public_key, incarnation, serial, site, addresses, (), membership or own.membership)
        return sign(record, own.node_key)

    def say(self, *messages):
        for message in messages:
            self.raw(encode_frame(encode_message(message)))

    def raw(self, data):
        self.writer.write(data)

    async def greet(self):
        """Say hello and wait for the head's."""
        self.say(Hello(1, self.record()))
        assert await self.hear(Hello) is not None, "the head has hung up"
        return self

    async def hear(self, kind):
        """The next message of this kind; other ones are skipped. None once the head has hung up."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                for at, message in enumerate(self.heard):
                    if isinstance(message, kind):
                        del self.heard[: at + 1]
                        return message
                self.heard.clear()
                try:
                    data = await self.reader.read(65536)
                except OSError:
                    return None
                if not data:
                    return None
                self.heard += map(decode_message, self.decoder.feed(data))

    async def hung_up(self):
        """Whether the head ends the connection."""

        class Never:
            pass

        return await self.hear(Never) is None

    async def aclose(self):
        self.writer.transport.abort()
        with contextlib.suppress(OSError):
            await self.writer.wait_closed()
