"""Takes a lock, and saves the standard input as the report.

    echo TEXT | python lock.py HOST:PORT
"""

import sys
import time
import uuid
from contextlib import contextmanager

import redis

LOCK_MS = 5000  # The lock expires after this time, in case its holder has crashed.

ACQUIRE = """
if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then
    return redis.call('INCR', KEYS[2])
end
"""

# The protected resource. It refuses a token that is older than one it has seen.
SAVE = """
if tonumber(ARGV[1]) < tonumber(redis.call('HGET', KEYS[1], 'token') or 0) then
    return 0
end
redis.call('HSET', KEYS[1], 'token', ARGV[1], 'text', ARGV[2])
return 1
"""

db = redis.Redis.from_url(f"redis://{sys.argv[1]}/3", socket_timeout=10)


@contextmanager
def lock(name):
    holder = uuid.uuid4().hex
    keys = [f"lock:{name}", f"token:{name}"]
    while not (token := db.eval(ACQUIRE, 2, *keys, holder, LOCK_MS)):
        time.sleep(0.1)
    try:
        yield token
    finally:
        # Release the lock only if it is still ours.
        db.execute_command("DELEX", keys[0], "IFEQ", holder)


try:
    with lock("report") as token:
        print(f"token {token}: got the lock", flush=True)
        text = sys.stdin.read().strip()  # Stands for the work.
        saved = db.eval(SAVE, 1, "report", token, text)
        print(f"token {token}: {'saved' if saved else 'refused'}", flush=True)
except redis.RedisError as error:
    sys.exit(f"failed: {type(error).__name__}: {error}")
