"""The data of `move_from.py`: writes every type, and reads a table back for a comparison.

Both use only Redis commands, which 0.3.0 and this release share. So the comparison does not rely on
the code that makes or restores a backup.
"""

import random

from clients import ErrorReply, Wrong

# An expiry in the year 2255, in Unix milliseconds.
FAR = 9_000_000_000_000
EVERY_BYTE = bytes(range(256))
BATCH = 500


def call(client, *command):
    """Returns the reply to a command that must succeed."""
    return pipeline(client, [command])[0]


def pipeline(client, commands):
    """Returns the replies to commands that must all succeed."""
    client.send(commands)
    replies = [client.read() for _ in commands]
    for command, reply in zip(commands, replies):
        if isinstance(reply, ErrorReply):
            raise Wrong(f"{str(command)[:200]}: {reply}")
    return replies


def pairs(reply):
    return dict(zip(reply[::2], reply[1::2]))


def write_strings(client):
    pipeline(client, [
        ("SET", "text", "plain"),
        ("SET", "empty", ""),
        ("SET", "", "the empty key"),
        ("SET", EVERY_BYTE, EVERY_BYTE),
        ("SET", "large", random.Random(1).randbytes(1 << 20)),
        ("SET", "expires", "later", "PXAT", FAR),
        ("SET", "ttl updated", "later", "PXAT", FAR),
        ("PEXPIREAT", "ttl updated", FAR + 1),
        ("SET", "persisted", "stays", "PXAT", FAR),
        ("PERSIST", "persisted"),
        ("SET", "deleted", "gone"),
        ("DEL", "deleted"),
    ])


def write_collections(client):
    pipeline(client, [
        ("SETBIT", "bitmap", 100_000, 1),
        ("BITFIELD", "bitmap", "SET", "u8", 8, 200),
        ("PFADD", "sparse hll", "a", "b", "c"),
        ("PFADD", "dense hll", *range(3_000)),
        ("GEOADD", "geo", 13.361389, 38.115556, "Palermo", 15.087269, 37.502669, "Catania"),
        ("HSET", "hash", "a", 1, "b", 2, "c", 3, "gone", 4, "", "", EVERY_BYTE, EVERY_BYTE),
        ("HDEL", "hash", "gone"),
        ("HPEXPIREAT", "hash", FAR + 2, "FIELDS", 2, "a", "b"),
        ("HPERSIST", "hash", "FIELDS", 1, "b"),
        ("RPUSH", "list", "a", "b", "b", "", EVERY_BYTE, "popped"),
        ("LPUSH", "list", "first"),
        ("LINSERT", "list", "BEFORE", "b", "inserted"),
        ("LSET", "list", 1, "replaced"),
        ("RPOP", "list"),
        ("SADD", "set", 1, -2, "007", "a", "", EVERY_BYTE, "gone"),
        ("SREM", "set", "gone"),
        ("ZADD", "zset", "-inf", "low", "inf", "high", 0.1, "a", 0.1, "b", 1e-300, EVERY_BYTE),
        ("SADD", "recreated", "old"),
        ("DEL", "recreated"),
        ("HSET", "recreated", "new", 1),
        ("HSET", "expiring hash", "a", 1, "b", 2),
        ("HPEXPIREAT", "expiring hash", FAR - 1, "FIELDS", 1, "a"),
        ("RPUSH", "expiring list", "a"),
        ("SADD", "expiring set", "a"),
        ("ZADD", "expiring zset", 1, "a"),
        ("XADD", "expiring stream", "*", "a", 1),
        *[("PEXPIREAT", f"expiring {kind}", FAR + 3)
          for kind in ["hash", "list", "set", "zset", "stream"]],
    ])


def write_streams(client):
    """Leaves the group `workers` of `stream` with 6-1 as its next entry, and 9-1 as the last id."""
    pipeline(client, [
        *[("XADD", "stream", f"{n}-1", "n", n, "n", EVERY_BYTE) for n in range(1, 10)],
        ("XGROUP", "CREATE", "stream", "workers", 0),
        ("XGROUP", "CREATE", "stream", "late", "$"),
        ("XGROUP", "CREATECONSUMER", "stream", "workers", "idle"),
        ("XREADGROUP", "GROUP", "workers", "ada", "COUNT", 3, "STREAMS", "stream", ">"),
        ("XREADGROUP", "GROUP", "workers", "bob", "COUNT", 2, "STREAMS", "stream", ">"),
        ("XACK", "stream", "workers", "2-1"),
        ("XCLAIM", "stream", "workers", "bob", 0, "3-1", "RETRYCOUNT", 7),
        # The entry 4-1 is deleted while it is pending.
        ("XDEL", "stream", "4-1", "9-1"),
        ("XGROUP", "CREATE", "empty stream", "workers", "$", "MKSTREAM"),
        *[("XADD", "trimmed stream", "MAXLEN", 2, f"{n}-1", "n", n) for n in range(1, 6)],
    ])


def write_counters(clients):
    """Increments the same keys on every node, so that each counter has several shards."""
    for client in clients:
        pipeline(client, [
            ("INCRBY", "counter", 10),
            ("INCRBYFLOAT", "float counter", 0.25),
            ("INCR", "expiring counter"),
            ("PEXPIREAT", "expiring counter", FAR + 4),
            ("HINCRBY", "hash of counters", "hits", -3),
            ("ZINCRBY", "zset of counters", 1.5, "ada"),
        ])


def write_large_collections(client, elements):
    for start in range(0, elements, BATCH):
        numbers = range(start, min(start + BATCH, elements))
        pipeline(client, [
            ("HSET", "large hash", *[part for n in numbers for part in (f"f{n}", n)]),
            ("RPUSH", "large list", *numbers),
            ("SADD", "large set", *numbers),
            ("ZADD", "large zset", *[part for n in numbers for part in (n % 97, f"m{n}")]),
        ])
        pipeline(client, [("MULTI",),
                          *[("XADD", "large stream", f"{n + 1}-1", "n", n) for n in numbers],
                          ("EXEC",)])
    pipeline(client, [
        ("HPEXPIREAT", "large hash", FAR + 5, "FIELDS", 2, "f0", f"f{elements - 1}"),
        ("PEXPIREAT", "large set", FAR + 6),
        ("XGROUP", "CREATE", "large stream", "workers", 0),
        ("XREADGROUP", "GROUP", "workers", "ada", "COUNT", elements // 10,
         "STREAMS", "large stream", ">"),
    ])


def write_every_type(clients):
    """Writes through `clients`, which have selected one table on three different nodes."""
    write_strings(clients[0])
    write_collections(clients[1])
    write_streams(clients[2])
    write_counters(clients)


def read_hash(client, key):
    fields = pairs(call(client, "HGETALL", key))
    expiries = call(client, "HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
    return {field: (value, expiry) for (field, value), expiry in zip(fields.items(), expiries)}


def read_stream(client, key):
    stream = pairs(call(client, "XINFO", "STREAM", key, "FULL", "COUNT", 0))
    stream[b"groups"] = [pairs(group) for group in stream[b"groups"]]
    for group in stream[b"groups"]:
        group[b"consumers"] = [pairs(consumer) for consumer in group[b"consumers"]]
    # These fields describe how the stream is stored.
    return {name: value for name, value in stream.items() if not name.startswith(b"radix-tree")}


READERS = {
    b"string": lambda client, key: call(client, "GET", key),
    b"hash": read_hash,
    b"list": lambda client, key: call(client, "LRANGE", key, 0, -1),
    b"set": lambda client, key: sorted(call(client, "SMEMBERS", key)),
    b"zset": lambda client, key: call(client, "ZRANGE", key, 0, -1, "WITHSCORES"),
    b"stream": read_stream,
}


def read_table(client):
    """Returns the type, the expiry and the value of each key of the selected table."""
    table = {}
    for key in call(client, "KEYS", "*"):
        kind, expiry = pipeline(client, [("TYPE", key), ("PEXPIRETIME", key)])
        table[key] = {"type": kind, "expiry": expiry, "value": READERS[kind](client, key)}
    return table


def differences(expected, found, path):
    """Yields a line for each difference between two values of nested dictionaries and lists."""
    if expected == found:
        return
    if isinstance(expected, dict) and isinstance(found, dict):
        for key in {**expected, **found}:
            yield from differences(expected.get(key, "<missing>"), found.get(key, "<missing>"),
                                   f"{path} / {key!r:.40}")
    elif isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        for index, (one, other) in enumerate(zip(expected, found)):
            yield from differences(one, other, f"{path} / {index}")
    else:
        yield f"{path}: expected {expected!r:.150}, found {found!r:.150}"
