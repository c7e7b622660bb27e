"""Presence for a chat: users are in a room for as long as their chat server runs.

    python presence.py HOST:PORT[,HOST:PORT...] serve ROOM USER...
    python presence.py HOST:PORT who ROOM
"""

import itertools
import sys
import time

import redis

TERM_MS = 10_000  # The users disappear this long after the last renewal.
RENEW_SECONDS = 2


def connect(node):
    return redis.Redis.from_url(f"redis://{node}/4", socket_timeout=5, decode_responses=True)


def enter(db, room, users):
    lease = db.execute_command("TOMBOLO", "LEASE", "GRANT", TERM_MS)
    db.execute_command("TOMBOLO", "WITH", lease, "SADD", room, *users)
    print(f"entered with lease {lease}", flush=True)
    return lease


def serve(nodes, room, users):
    lease = None
    # Any node can renew the lease, so try the next node after an error.
    for db in itertools.cycle([connect(node) for node in nodes]):
        try:
            while True:
                lease = lease or enter(db, room, users)
                db.execute_command("TOMBOLO", "LEASE", "RENEW", lease)
                time.sleep(RENEW_SECONDS)
        except redis.RedisError as error:
            print(f"will retry: {error}", flush=True)
            if str(error).startswith("NOLEASE"):
                lease = None  # The lease has ended: add the users again.
            time.sleep(0.2)


nodes, command, room, *users = sys.argv[1:]
if command == "serve":
    serve(nodes.split(","), room, users)
elif command == "who":
    print(f"in {room}:", *sorted(connect(nodes).smembers(room)))
else:
    sys.exit(f"unknown command: {command}")
