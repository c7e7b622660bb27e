"""The heal of a full cache takes at most twice the processor time of a merge without a limit.

n3 is cut off from n1 and n2. Each side fills the memory with keys of its own, so half of all keys
must be evicted when the partition heals. Meanwhile a client on each side writes ten times a second.
The same merge is then repeated on nodes without a memory limit. Each time counts for the busiest
node.
"""

import argparse
import concurrent.futures
import os
import tempfile
import threading
import time

import redis

from clients import Connection, pack
from nodes import Nodes, processor_time, wait_for
from sessions import LEFT, RIGHT, pipeline

BASE = int(os.environ.get("PORTS", "8730"))
ELEMENTS = [f"{number}{'v' * 60}" for number in range(10)]
# Less processor time than this is mostly that of the idle nodes.
NOISE_SECONDS = 0.25
# For each type, the commands that create a key.
TYPES = {
    "hash": lambda key: [["HSET", key, *(word for it in ELEMENTS for word in (it[0], it))]],
    "expiring-hash": lambda key: [*TYPES["hash"](key), ["EXPIRE", key, 3600]],
    "set": lambda key: [["SADD", key, *ELEMENTS]],
    "zset": lambda key: [["ZADD", key, *(word for it in ELEMENTS for word in (it[0], it))]],
    "list": lambda key: [["RPUSH", key, *ELEMENTS]],
    "stream": lambda key: [["EVAL", "for _, it in ipairs(ARGV) do "
                            "redis.call('XADD', KEYS[1], '*', 'f', it) end", 1, key, *ELEMENTS]],
    "counter": lambda key: [["INCR", key]],
    "string": lambda key: [["SET", key, "".join(ELEMENTS)]],
}


def fill(nodes, node, kind, is_enough):
    """Creates keys until `is_enough(count)`, and returns their number."""
    connection = Connection(nodes.ports[node])
    count = 0
    while not is_enough(count):
        commands = [it for at in range(500) for it in TYPES[kind](f"{node}:{count + at}")]
        pipeline(connection, pack(commands), len(commands))
        count += 500
    return count


def write(port, is_over):
    """Writes until the heal is over. Returns the longest wait, and the number of refusals."""
    connection = Connection(port)
    longest = refused = 0
    while not is_over.wait(0.1):
        began = time.monotonic()
        refused += connection.call("SET", port, time.time()) != b"OK"
        longest = max(longest, time.monotonic() - began)
    return longest, refused


def is_healed(nodes):
    # A status costs processor time too.
    time.sleep(0.3)
    return nodes.is_healthy()


def heal(nodes):
    """Heals the partition. Returns the processor time, the longest wait and the refused writes."""
    before = [processor_time(process) for process in nodes.processes]
    is_over = threading.Event()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, nodes.ports[node], is_over) for node in (LEFT, RIGHT)]
        try:
            for node in range(3):
                nodes.heal(node)
            wait_for(lambda: is_healed(nodes), "the heal", 300)
        finally:
            is_over.set()
    spent = max(processor_time(process) - then for process, then in zip(nodes.processes, before))
    waits, refused = zip(*(writer.result() for writer in writers))
    return spent, max(waits), sum(refused)


def run(options, kind, keys=None):
    """Plays a partition of a cache, or else of nodes without a limit that each get so many keys.

    Returns the keys of one side, the results of `heal`, and the keys after the heal.
    """
    limit = ["--max-memory", f"{options.mib}MiB", "--maxmemory-policy", "allkeys-lru"]
    with tempfile.TemporaryDirectory() as temporary:
        nodes = Nodes(options.binary, os.environ.get("LOGS", temporary), BASE,
                      flags=[] if keys else limit)
        try:
            nodes.start_all()
            clients = [redis.Redis(port=port, protocol=2) for port in nodes.ports]
            nodes.cut(RIGHT, 0)
            nodes.cut(RIGHT, 1)
            for node in (LEFT, RIGHT):
                fill(nodes, node, kind, lambda count: count >= keys if keys
                     else clients[node].info("stats")["evicted_keys"] > 0)
            return clients[LEFT].dbsize(), heal(nodes), clients[LEFT].dbsize()
        finally:
            nodes.stop()


def main():
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--mib", type=int, default=48, help="max-memory in MiB (default: 48)")
    parser.add_argument("types", nargs="*", help=f"only some of: {', '.join(TYPES)}")
    options = parser.parse_args()
    failed = []
    for kind in options.types or TYPES:
        keys, (cache, wait, refused), left = run(options, kind)
        _, (plain, plain_wait, _), _ = run(options, kind, keys)
        print(f"{kind}: {cache:.2f} s against {plain:.2f} s, {cache / plain:.1f} times; "
              f"{keys} keys on each side, {left} left; a write waited {wait:.1f} s against "
              f"{plain_wait:.1f} s, {refused} refused", flush=True)
        if cache > 2 * max(plain, NOISE_SECONDS) or refused:
            failed.append(kind)
    if failed:
        raise SystemExit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main()
