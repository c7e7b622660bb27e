"""A job queue on a stream. Every job runs at least once.

    python jobs.py HOST:PORT add JOB
    python jobs.py HOST:PORT work WORKER_NAME SECONDS_PER_JOB
"""

import sys
import time

import redis

CLAIM_MS = 10_000  # After this time, another worker takes over an unfinished job.

node, command, *arguments = sys.argv[1:]
db = redis.Redis.from_url(f"redis://{node}/7", socket_timeout=10, decode_responses=True)


def next_job(worker):
    """Returns an abandoned job, or else a new job, or None after a second."""
    cursor = "0-0"
    while True:
        cursor, entries, _ = db.xautoclaim("jobs", "workers", worker, CLAIM_MS, cursor, count=1)
        if entries:
            return entries[0]
        if cursor == "0-0":
            break
    streams = db.xreadgroup("workers", worker, {"jobs": ">"}, count=1, block=1000)
    return streams[0][1][0] if streams else None


def work(worker, seconds):
    while True:
        try:
            if entry := next_job(worker):
                job_id, fields = entry
                print(f"{worker} started {fields['job']}", flush=True)
                time.sleep(float(seconds))  # Stands for the work.
                # The job leaves the queue only now that it is done.
                db.pipeline().xack("jobs", "workers", job_id).xdel("jobs", job_id).execute()
                print(f"{worker} finished {fields['job']}", flush=True)
        except redis.RedisError as error:
            print(f"{worker} will retry: {error}", flush=True)
            time.sleep(1)


if command == "add":
    try:
        db.xadd("jobs", {"job": arguments[0]})
    except redis.RedisError as error:
        sys.exit(f"failed: {type(error).__name__}: {error}")
    print(f"added {arguments[0]}")
elif command == "work":
    work(*arguments)
else:
    sys.exit(f"unknown command: {command}")
