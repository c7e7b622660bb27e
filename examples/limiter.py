"""A rate limiter: each user may make 5 requests in 10 minutes.

    python limiter.py HOST:PORT USER NUMBER_OF_REQUESTS
"""

import sys

import redis

LIMIT = 5
WINDOW_SECONDS = 600

node, user, requests = sys.argv[1:]
db = redis.Redis.from_url(f"redis://{node}/2", socket_timeout=10)


def is_allowed(user):
    key = f"limit:{user}"
    # One transaction (MULTI ... EXEC), so a counter never exists without an
    # expiry. With NX, only the first request of a window sets the expiry.
    transaction = db.pipeline(transaction=True)
    transaction.incr(key)
    transaction.expire(key, WINDOW_SECONDS, nx=True)
    count, _ = transaction.execute()
    return count <= LIMIT


for _ in range(int(requests)):
    print("allowed" if is_allowed(user) else "refused")
