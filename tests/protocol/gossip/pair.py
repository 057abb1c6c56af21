"""Two nodes that gossip over one link, and records for them to learn."""

import random

from support.protocol.versions import key_of, node_record, raw

from patchswarm.protocol.gossip.anti_entropy import AntiEntropy
from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.effects import Send
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import Header, NodeRecord, Subject
from patchswarm.protocol.wire.messages import ObjectKind, decode_message, encode_message
from patchswarm.protocol.wire.signatures import peek, sign

CA = key_of("ca")
NODE = digest(raw(key_of("head")))


def learn(gossip, objects):
    return [gossip.learn(kind, data) for kind, data in objects]


def announce(number, key=None, *, subject=Subject.MANIFEST, epoch=1, stream="qwen", tag=""):
    """A signed header of a made-up body."""
    name = digest(f"{stream} {epoch} {number} {subject} {tag}".encode())
    return ObjectKind.HEADER, sign(Header(subject, stream, epoch, number, name), key or key_of(f"publisher {epoch}"))


class Node:
    """A gossip and its spread, with one link to another node."""

    def __init__(self):
        self.gossip = Gossip(raw(CA))
        self.effects = []
        self.learned = []
        self.links = {0: PeerState(0, b"", b"", True, 0.0, 0.0, peek(node_record(CA, key_of("peer")), NodeRecord))}
        self.spread = AntiEntropy(
            self.gossip,
            self.links,
            self.effects.append,
            lambda value, _: self.learned.append(value),
            lambda _: None,
            lambda stream: stream != "ignored",
            random.Random(1),
        )

    def sent(self):
        messages = [effect.message for effect in self.effects if isinstance(effect, Send)]
        self.effects[:] = [effect for effect in self.effects if not isinstance(effect, Send)]
        return messages


def exchange(one, two, now_s=0.0):
    """Carry messages between two nodes until both are silent; returns how many there were."""
    count = 0
    while True:
        moved = [(two, one.sent()), (one, two.sent())]
        if not any(messages for _, messages in moved):
            return count
        for receiver, messages in moved:
            for message in messages:
                count += 1
                receiver.spread.handle_message(receiver.links[0], decode_message(encode_message(message)), now_s)
