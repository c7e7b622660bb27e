"""Presence for a chat, with redis-py: users are in a room for as long as their server lives.

    presence.py HOST:PORT setup
    presence.py HOST:PORT[,HOST:PORT...] serve ROOM USER...
    presence.py HOST:PORT who ROOM
"""

import itertools
import sys
import time

import redis

TERM = 3000  # Milliseconds for which the users outlast their server.


def connect(node, database=4):
    return redis.Redis.from_url(f"redis://{node}/{database}", socket_timeout=1, decode_responses=True)


def enter(rooms, room, users):
    lease = rooms.execute_command("TOMBOLO", "LEASE", "GRANT", TERM)
    rooms.execute_command("TOMBOLO", "WITH", lease, "SADD", room, *users)
    print("entered", flush=True)
    return lease


def serve(nodes, room, users):
    lease = None
    # Any node renews the lease, so the server just goes on to the next one.
    for rooms in itertools.cycle([connect(node) for node in nodes]):
        try:
            while True:
                lease = lease or enter(rooms, room, users)
                rooms.execute_command("TOMBOLO", "LEASE", "RENEW", lease)
                time.sleep(TERM / 1000 / 6)
        except redis.RedisError as error:
            if str(error).startswith("NOLEASE"):
                lease = None
            time.sleep(0.1)


nodes, command, *words = sys.argv[1:]
if command == "setup":
    create = "TOMBOLO CREATE rooms KIND bag OWNER_DOWN hide INDEX 4"
    connect(nodes, 0).execute_command(*create.split())
elif command == "serve":
    serve(nodes.split(","), words[0], words[1:])
else:
    print(*sorted(connect(nodes).smembers(words[0])))
