"""Three real nodes under nine writers, killed, cut and healed in turn.

Each writer has its own keys and writes sequentially, so the final value of each key is known.
That value is the last acknowledged write, or a later attempt that got no answer.
"""

import argparse
import os
import random
import socket
import sys
import tempfile
import threading
import time

from nodes import Nodes, wait_for

BASE = int(os.environ.get("PORTS", "8479"))
WRITERS = 9
KEYS = 200


class Client:
    """A connection that speaks just enough of the Redis protocol."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=15)
        self.replies = self.socket.makefile("rb")

    def __call__(self, *words):
        head = b"*%d\r\n" % len(words)
        self.socket.sendall(head + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))
        line = self.replies.readline()
        if not line:
            raise OSError("the node closed the connection")
        if not line.startswith(b"$"):
            return line.strip()
        length = int(line[1:])
        return None if length < 0 else self.replies.read(length + 2)[:-2]


def equal(nodes):
    replies = [Client(port)(b"TOMBOLO", b"FINGERPRINT") for port in nodes.ports]
    return len(set(replies)) == 1


class Writers:
    """The writers, and a record of their attempted and acknowledged writes."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.acknowledged, self.tried = {}, {}
        self.writes = self.errors = 0
        self.paused = threading.Event()
        self.idle = [True] * WRITERS
        for writer in range(WRITERS):
            threading.Thread(target=self.write, args=(writer,), daemon=True).start()

    def write(self, writer):
        number, client = 0, None
        while True:
            self.idle[writer] = self.paused.is_set()
            if self.idle[writer]:
                time.sleep(0.005)
                continue
            try:
                client = client or Client(self.nodes.ports[self.home(writer)])
                number += 1
                self.write_one(client, writer, number)
            except OSError:
                client = None
                time.sleep(0.01)

    def home(self, writer):
        alive = [node for node, is_alive in enumerate(self.nodes.alive) if is_alive]
        home = writer % len(self.nodes.ports)
        return home if home in alive or not alive else random.choice(alive)

    def write_one(self, client, writer, number):
        key = b"w%d:%d" % (writer, random.randrange(KEYS))
        value = None if number % 10 == 0 else b"%012d" % number
        self.tried.setdefault(key, []).append(value)
        reply = client(b"DEL", key) if value is None else client(b"SET", key, value)
        if reply.startswith(b"-"):
            self.errors += 1
            time.sleep(0.01)
            return
        self.acknowledged[key], self.tried[key] = value, []
        self.writes += 1

    def check(self, after):
        """Checks that every node has the expected values, and that all nodes are equal."""
        self.paused.set()
        wait_for(lambda: all(self.idle), "the writers pause")
        wait_for(self.nodes.whole, "the cluster is whole")
        took = wait_for(lambda: equal(self.nodes), "the nodes are equal")
        clients = [Client(port) for port in self.nodes.ports]
        wrong = 0
        for key, value in self.acknowledged.items():
            found = {client(b"GET", key) for client in clients}
            if len(found) > 1 or not found <= {value, *self.tried[key]}:
                wrong += 1
                print(f"{key}: acknowledged {value}, tried {self.tried[key]}, found {found}")
        print(f"after the {after}: {self.writes} writes, {self.errors} refused, "
              f"{len(self.acknowledged)} keys, equal within {took * 1000:.0f} ms, {wrong} wrong",
              flush=True)
        if wrong:
            raise SystemExit(1)
        self.paused.clear()


def round_of_faults(nodes, writers):
    time.sleep(1)
    victim = random.randrange(len(nodes.ports))
    nodes.kill(victim)
    time.sleep(random.random())
    nodes.start(victim)
    took = wait_for(lambda: nodes.ready(victim), "the restarted node is ready")
    nodes.alive[victim] = True
    took += wait_for(nodes.whole, "the cluster is whole after a restart")
    print(f"n{victim + 1} was killed, and whole again {took:.2f} s after its start")
    writers.check("kill")
    time.sleep(1)
    nodes.cut(0, 1)
    nodes.cut(0, 2)
    time.sleep(2)
    for node in range(len(nodes.ports)):
        nodes.heal(node)
    took = wait_for(nodes.whole, "the cluster is whole after a cut")
    print(f"n1 was cut off, and whole again {took:.2f} s after the heal")
    writers.check("cut")


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--rounds", type=int, default=10)
    options.add_argument("--binary", required=True)
    options = options.parse_args()
    with tempfile.TemporaryDirectory(prefix="tombolo-soak-") as folder:
        nodes = Nodes(options.binary, folder, BASE)
        try:
            nodes.start_all()
            writers = Writers(nodes)
            for _ in range(options.rounds):
                round_of_faults(nodes, writers)
        finally:
            writers_end = nodes.stop()
    sys.exit(0 if writers_end == [0, 0, 0] else 1)


if __name__ == "__main__":
    main()
