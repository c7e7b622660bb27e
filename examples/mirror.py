"""Mirrors the string keys of a prefix in a dictionary.

    python mirror.py PREFIX URL...
"""

import itertools
import math
import os
import re
import sys
import threading
import time

import redis

HEARTBEAT_SECONDS = 0.5
MAX_AGE_SECONDS = 3  # Without a heartbeat for this long, the mirror is out of date.
ALL_CONNECTED = re.compile(r"^cluster_state:(healthy|degraded|alone)\b", re.MULTILINE)


def connect(url):
    # A single connection: a pool would silently replace it, and lose the tracking.
    options = {"protocol": 2, "decode_responses": True, "socket_timeout": MAX_AGE_SECONDS}
    return redis.ConnectionPool.from_url(url, **options).make_connection()


def call(connection, *command):
    connection.send_command(*command)
    return connection.read_response()


def fetch(reads, keys, values):
    for key, value in zip(keys, call(reads, "MGET", *keys) if keys else []):
        if value is None:
            values.pop(key, None)
        else:
            values[key] = value


class Mirror:
    def __init__(self, prefix, urls):
        self.prefix = prefix
        self.urls = urls
        self.values = {}
        self._start()
        os.register_at_fork(after_in_child=self._start)  # A fork does not copy threads.

    def get(self, key):
        return self.values.get(key)

    def is_current(self):
        return time.monotonic() - self._confirmed < MAX_AGE_SECONDS

    def _start(self):
        self._confirmed = -math.inf
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self):
        for url in itertools.cycle(self.urls):
            events, reads = connect(url), connect(url)  # Both go to the same node.
            try:
                self._follow(events, reads)
            except redis.RedisError as error:
                self._confirmed = -math.inf
                print(f"mirror: {error}", file=sys.stderr)
            events.disconnect()
            reads.disconnect()
            time.sleep(HEARTBEAT_SECONDS)

    def _follow(self, events, reads):
        # Start the tracking before the scan, so that no write falls between them.
        events_id = call(events, "CLIENT", "ID")
        call(events, "SUBSCRIBE", "__redis__:invalidate")
        tracking = ["ON", "REDIRECT", events_id, "BCAST", "PREFIX", self.prefix]
        call(reads, "CLIENT", "TRACKING", *tracking)
        self._reload(reads)
        while True:
            started = time.monotonic()
            connected = ALL_CONNECTED.search(call(reads, "INFO", "tombolo"))
            # The reply to PING follows the invalidations of all earlier writes.
            events.send_command("PING")
            while (message := events.read_response())[0] != "pong":
                self._apply(reads, message[2])
            self._confirmed = started if connected else -math.inf
            until = time.monotonic() + HEARTBEAT_SECONDS
            while time.monotonic() < until and events.can_read(HEARTBEAT_SECONDS):
                self._apply(reads, events.read_response()[2])

    def _apply(self, reads, keys):
        if keys is None:  # Any key may have changed, for example by FLUSHDB.
            self._reload(reads)
        else:
            fetch(reads, keys, self.values)

    def _reload(self, reads):
        self._confirmed = -math.inf
        pattern = re.sub(r"[\\*?[]", r"\\\g<0>", self.prefix) + "*"
        values, cursor = {}, 0
        while cursor != "0":
            cursor, keys = call(reads, "SCAN", cursor, "MATCH", pattern, "COUNT", 1000)
            fetch(reads, keys, values)
        self.values = values


def show_changes(mirror):
    shown = None
    while True:
        state = "current:" if mirror.is_current() else "out of date:"
        pairs = sorted(f"{key}={value}" for key, value in mirror.values.copy().items())
        if (line := " ".join([state, *pairs])) != shown:
            print(line, flush=True)
            shown = line
        time.sleep(0.1)


if __name__ == "__main__":
    show_changes(Mirror(sys.argv[1], sys.argv[2:]))
