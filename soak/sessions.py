"""A session store on three full nodes survives a network partition of several TTLs.

Each session is a hash with a sliding TTL, and the eviction policy is volatile-lru. n3 is cut off
from n1 and n2. A session's user goes on sending requests to n1, to n3, to both, or to neither. So
each side sees sessions expire that the other side keeps alive. Afterwards every node must have all
fields of every session that was kept alive, and none of the others.

In the first TTL of the partition, both sides also cache pages, so that they have to evict sessions.
A session that its own side evicts was not kept alive, and is only counted. The pages have expired
before the heal, so all sessions fit then, if the limit also leaves a few MiB for the heal itself.

Every node runs in a control group whose limit is what a container would get for its `max-memory`.

On a busy machine a client may renew a session too late. Such a session is counted as late, and not
as lost. The run is inconclusive if more than a tenth of the sessions are late.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import os
import pathlib
import tempfile
import threading
import time

import redis

from clients import Connection, pack
from nodes import Nodes, wait_for

BASE = int(os.environ.get("PORTS", "8700"))
LEFT, RIGHT = 0, 2
# The nodes that get the requests of a batch of sessions during the partition, in turn.
USERS = [(LEFT,), (RIGHT,), (LEFT,), (RIGHT,), (LEFT, RIGHT), (LEFT,), (RIGHT,), ()]
BATCH = 250
# Connections to each side. A single one would be limited by the latency of its requests.
CLIENTS = 8
FIELDS = {f"field{number}": "v" * 100 for number in range(6)} | {"visits": "0"}
PAGE = "p" * 600
MIB = 2**20


def pipeline(connection, packed, count):
    """Sends `count` packed commands together, and returns their replies."""
    connection.send_packed(packed)
    return [connection.read() for _ in range(count)]


class Batch:
    """Sessions whose requests are sent together."""

    def __init__(self, number, ttl):
        self.keys = [f"session:{number * BATCH + at}" for at in range(BATCH)]
        self.users = USERS[number % len(USERS)]
        self.ttl = ttl
        # Packed once, because encoding them again would take longer than reading their replies.
        self.renewals = pack(("EXPIRE", key, ttl) for key in self.keys)
        # Some applications write to the session with every request.
        self.writes = number % 5 == 0
        self.visits = pack(("HSET", key, "visits", 1) for key in self.keys)
        # For each node, the time at which its last renewal was sent.
        self.renewed = {}
        # The phase in which a renewal first came too late.
        self.late_in = None
        # For each session that a renewal did not find, the phase in which that happened first.
        self.missed = {}
        # The sessions that were evicted between a renewal and the write after it. As in Redis,
        # that write creates a new hash with one field.
        self.recreated = set()

    def log_in(self, connection, ttl):
        fields = [word for field in FIELDS.items() for word in field]
        commands = (command for key in self.keys
                    for command in [("HSET", key, *fields), ("EXPIRE", key, ttl)])
        pipeline(connection, pack(commands), 2 * BATCH)

    def renew(self, connection, node, phase):
        sent = time.monotonic()
        replies = pipeline(connection, self.renewals, BATCH)
        # In the partition and the heal, a node may not know of the other side's renewals.
        known = [at for by, at in self.renewed.items() if by == node or phase == "end"]
        previous = max(known, default=sent)
        if time.monotonic() - previous >= self.ttl:
            self.late_in = self.late_in or phase
        self.renewed[node] = sent
        for key, reply in zip(self.keys, replies):
            if reply != 1:
                self.missed.setdefault(key, phase)
        if self.writes and not self.missed:
            for key, reply in zip(self.keys, pipeline(connection, self.visits, BATCH)):
                if reply == 1:
                    self.missed.setdefault(key, phase)
                    self.recreated.add(key)


class Store:
    """The clients of the session store."""

    def __init__(self, nodes, options):
        self.nodes = nodes
        self.options = options
        self.batches = [Batch(at, options.ttl) for at in range(options.sessions // BATCH)]
        self.phase = "before"
        self.caches_pages = False
        self.pages_at_a_time = int(options.pages * options.sessions / options.ttl / 10)
        self.is_over = threading.Event()
        self.longest_wait = 0

    def serve(self, node, client):
        """Renews this client's share of the sessions of a node's users, three times in a TTL."""
        connection = Connection(self.nodes.ports[node])
        batches = [it for it in self.batches if node in (it.users or [LEFT])][client::CLIENTS]
        due = time.monotonic()
        while batches and not self.is_over.is_set():
            for batch in batches:
                due = max(due + self.options.ttl / 3 / len(batches), time.monotonic() - 1)
                time.sleep(max(0, due - time.monotonic()))
                began = time.monotonic()
                if batch.users or self.phase == "before":
                    batch.renew(connection, node, self.phase)
                self.longest_wait = max(self.longest_wait, time.monotonic() - began)

    def cache_pages(self, node):
        """Writes keys that nobody reads, so that the node has to evict."""
        connection = Connection(self.nodes.ports[node])
        number = 0
        while not self.is_over.wait(0.1):
            count = self.pages_at_a_time if self.caches_pages else 0
            pages = (("SET", f"page:{node}:{number + at}", PAGE, "EX", self.options.ttl)
                     for at in range(count))
            pipeline(connection, pack(pages), count)
            number += count

    def check(self, node):
        """Returns the number of sessions for each outcome on this node."""
        outcomes = collections.Counter()
        client = redis.Redis(port=self.nodes.ports[node], protocol=2)
        for batch in self.batches:
            reads = client.pipeline(transaction=False)
            for key in batch.keys:
                reads.hlen(key).ttl(key)
            replies = reads.execute()
            for key, fields, ttl in zip(batch.keys, replies[::2], replies[1::2]):
                outcomes[outcome(batch, key, fields, ttl)] += 1
        return outcomes


def outcome(batch, key, fields, ttl):
    """Describes what has become of a session. Failures are in capitals."""
    if not batch.users:
        return "expired" if fields == 0 else "NOT EXPIRED"
    if fields == len(FIELDS) and key not in batch.missed:
        return "complete" if ttl > 0 else "WITHOUT TTL"
    if batch.late_in:
        return f"late ({batch.late_in})"
    is_entire = fields in (0, len(FIELDS)) or fields == 1 and key in batch.recreated
    if batch.missed.get(key) in ("before", "partition") and is_entire:
        return "evicted by its own side"
    users = "+".join(f"n{node + 1}" for node in batch.users)
    state = {0: "LOST", len(FIELDS): "MISSED ONCE"}.get(fields, f"ONLY {fields} FIELDS")
    return f"{state} ({users}, {batch.missed.get(key, 'end')})"


class ControlGroup:
    """The control group of one node, in either version of cgroups. Closing it ends the node."""

    def __init__(self, name, process):
        root = pathlib.Path("/sys/fs/cgroup")
        self.is_v1 = (root / "memory").is_dir()
        self.process = process
        self.path = (root / "memory" if self.is_v1 else root) / f"tombolo-{os.getpid()}-{name}"
        self.path.mkdir()
        (self.path / "cgroup.procs").write_text(str(process.pid))

    def set_limit(self, limit):
        name = "memory.limit_in_bytes" if self.is_v1 else "memory.max"
        (self.path / name).write_text(str(limit))

    def peak(self):
        name = "memory.max_usage_in_bytes" if self.is_v1 else "memory.peak"
        return int((self.path / name).read_text())

    def close(self):
        self.process.kill()
        self.process.wait()
        self.path.rmdir()


def report(nodes, title):
    for node, name in enumerate(nodes.names):
        if nodes.processes[node].poll() is not None:
            raise SystemExit(f"FAILED: {name} has ended with {nodes.processes[node].returncode}")
    memory = [nodes.status(node)["memory"] for node in range(3)]
    print(f"{title}:", *(f"{name} {it['used'] / MIB:.1f} MiB, {it['evicted']} evicted;"
                         for name, it in zip(nodes.names, memory)), flush=True)


def evictions(nodes):
    return sum(nodes.status(node)["memory"]["evicted"] for node in range(3))


def play(nodes, store, options):
    """Plays the partition and the heal, while the clients run."""
    time.sleep(options.ttl)
    report(nodes, "before the partition")
    store.phase = "partition"
    nodes.cut(RIGHT, 0)
    nodes.cut(RIGHT, 1)
    for number in range(options.partition):
        store.caches_pages = number == 0
        time.sleep(options.ttl)
        report(nodes, "in the partition")
    evicted = evictions(nodes)
    store.phase = "heal"
    for node in range(3):
        nodes.heal(node)
    report(nodes, f"healed in {wait_for(nodes.is_healthy, 'the heal', 180):.1f} s")
    store.phase = "after"
    time.sleep(2 * options.ttl)
    report(nodes, "after the heal")
    if evicted := evictions(nodes) - evicted:
        print(f"the heal has evicted {evicted} keys, which count as LOST; try a lower --full")


def run(nodes, groups, options):
    """Returns the outcomes of the sessions on each node."""
    store = Store(nodes, options)
    connection = Connection(nodes.ports[LEFT])
    for batch in store.batches:
        batch.log_in(connection, 3600)
    time.sleep(2)
    limit = int(max(nodes.status(node)["memory"]["used"] for node in range(3)) / options.full)
    # By default, `max-memory` is 70 % of a container. The code needs its part of a small one too.
    container = int(max(limit / 0.7, 1.1 * limit + 33 * MIB))
    for port, group in zip(nodes.ports, groups):
        redis.Redis(port=port, protocol=2).config_set("maxmemory", limit)
        group.set_limit(container)
    print(f"max-memory is {limit / MIB:.0f} MiB, of {container / MIB:.0f} MiB", flush=True)
    with concurrent.futures.ThreadPoolExecutor(2 * CLIENTS + 2) as pool:
        jobs = [pool.submit(store.cache_pages, node) for node in (LEFT, RIGHT)]
        jobs += [pool.submit(store.serve, node, client)
                 for node in (LEFT, RIGHT) for client in range(CLIENTS)]
        try:
            play(nodes, store, options)
        finally:
            store.is_over.set()
        for job in jobs:
            job.result()
    # The check takes longer than a TTL.
    for batch in sorted(store.batches, key=lambda it: max(it.renewed.values(), default=0)):
        batch.renewals = pack(("EXPIRE", key, 3600) for key in batch.keys)
        batch.writes = False
        batch.renew(connection, LEFT, "end")
    outcomes = [store.check(node) for node in range(3)]
    report(nodes, "at the end")
    print("peaks in MiB:", *(f"{group.peak() / MIB:.0f}" for group in groups))
    print(f"the longest wait of a client was {store.longest_wait:.1f} s")
    return outcomes


def main():
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--sessions", type=int, default=100_000)
    parser.add_argument("--ttl", type=int, default=6, help="in seconds (default: 6)")
    parser.add_argument("--partition", type=int, default=4, help="in TTLs (default: 4)")
    parser.add_argument("--full", type=float, default=0.9,
                        help="the part of max-memory that the sessions take (default: 0.9)")
    parser.add_argument("--pages", type=float, default=0.25,
                        help="pages that each side caches for each session (default: 0.25)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as stack:
        folder = os.environ.get("LOGS", temporary)
        nodes = Nodes(options.binary, folder, BASE, flags=["--maxmemory-policy", "volatile-lru"])
        stack.callback(nodes.stop)
        nodes.start_all()
        groups = [stack.enter_context(contextlib.closing(ControlGroup(name, process)))
                  for name, process in zip(nodes.names, nodes.processes)]
        outcomes = run(nodes, groups, options)
    for name, found in zip(nodes.names, outcomes):
        print(f"{name}:", ", ".join(f"{count} {what}" for what, count in sorted(found.items())))
    if any(what[0].isupper() for found in outcomes for what in found):
        raise SystemExit("FAILED")
    late = sum(count for what, count in outcomes[0].items() if what.startswith("late"))
    if late > options.sessions / 10:
        raise SystemExit("inconclusive: the clients were too slow; try a longer --ttl")
    if outcomes[0]["evicted by its own side"] > options.sessions * options.pages:
        raise SystemExit("FAILED: more sessions were evicted than the pages can explain")
    print("every session that was kept alive is complete")


if __name__ == "__main__":
    main()
