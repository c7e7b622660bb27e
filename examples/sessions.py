"""A session store with a sliding expiry.

    python sessions.py HOST:PORT login USER
    python sessions.py HOST:PORT whoami TOKEN
    python sessions.py HOST:PORT logout TOKEN
"""

import json
import secrets
import sys

import redis

IDLE_SECONDS = 1800  # A session ends after this time without a request.

node, command, argument = sys.argv[1:]
db = redis.Redis.from_url(f"redis://{node}/1", socket_timeout=10)


def log_in(user):
    token = secrets.token_hex(16)
    db.set(f"session:{token}", json.dumps({"user": user}), ex=IDLE_SECONDS)
    return token


def load(token):
    # GETEX reads the session and restarts its expiry in one command.
    session = db.getex(f"session:{token}", ex=IDLE_SECONDS)
    return json.loads(session) if session else None


def log_out(token):
    db.delete(f"session:{token}")


if command == "login":
    print(log_in(argument))
elif command == "whoami":
    session = load(argument)
    print(session["user"] if session else "not logged in")
elif command == "logout":
    log_out(argument)
    print("logged out")
else:
    sys.exit(f"unknown command: {command}")
