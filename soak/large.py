"""Collections of 100,000 elements, written on both sides of a partition."""

import time

from clients import Wrong, connect
from nodes import wait_for

ELEMENTS = 100_000
WRITES = {"hash": lambda element: ["HSET", "large:hash", element, "value"],
          "set": lambda element: ["SADD", "large:set", element],
          "zset": lambda element: ["ZADD", "large:zset", int(element), element],
          "list": lambda element: ["RPUSH", "large:list", element]}
SIZES = {"hash": "HLEN", "set": "SCARD", "zset": "ZCARD", "list": "LLEN"}


def fill(client, elements):
    """Writes half of the elements of each type."""
    for start in range(0, len(elements), 100):
        pipeline = client.pipeline(transaction=False)
        for element in elements[start:start + 100]:
            for write in WRITES.values():
                pipeline.execute_command(*write(str(element)))
        pipeline.execute()


def sizes(client):
    return {type: client.execute_command(size, f"large:{type}") for type, size in SIZES.items()}


def run(nodes):
    clients = [connect(port) for port in nodes.ports]
    for other in range(1, len(nodes.ports)):
        nodes.cut(0, other)
    fill(clients[0], range(0, ELEMENTS, 2))
    fill(clients[1], range(1, ELEMENTS, 2))
    start = time.monotonic()
    for node in range(len(nodes.ports)):
        nodes.heal(node)
    longest = 0
    while not all(set(sizes(client).values()) == {ELEMENTS} for client in clients):
        if time.monotonic() - start > 600:
            raise Wrong(f"the halves are not together: {[sizes(client) for client in clients]}")
        asked = time.monotonic()
        clients[0].execute_command("PING")
        longest = max(longest, time.monotonic() - asked)
    took = time.monotonic() - start
    if clients[2].execute_command("ZRANK", "large:zset", "77777") != 77777:
        raise Wrong("the elements of the sorted set are not in their order")
    clients[1].execute_command("DEL", *[f"large:{type}" for type in SIZES])
    wait_for(lambda: all(client.dbsize() == 0 for client in clients), "the collections are gone")
    print(f"4 collections of {ELEMENTS} elements were complete again after {took:.1f} s; a PING waited "
          f"{longest * 1000:.0f} ms at most", flush=True)
