"""Counts a visit every second, and moves to the next node after an error.

    python visits.py HOST:PORT...
"""

import itertools
import sys
import time

import redis

for node in itertools.cycle(sys.argv[1:]):
    with redis.Redis.from_url(f"redis://{node}/8", socket_timeout=10) as db:
        try:
            while True:
                print(f"{node} counted visit {db.incr('visits')}", flush=True)
                time.sleep(1)
        except redis.RedisError:
            print(f"{node} failed, trying the next node", flush=True)
            time.sleep(0.2)
