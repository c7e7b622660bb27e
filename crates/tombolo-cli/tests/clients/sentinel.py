"""redis-py in Sentinel mode, over TLS and with a password. It kills the master, and goes on.

Arguments: the Sentinel ports of three nodes, the process id of the first, the authority's file and
the password.
"""

import os
import signal
import sys
import time

import redis

*ports, first, authority, password = sys.argv[1:]
secure = {"ssl": True, "ssl_ca_certs": authority, "password": password}
sentinel = redis.Sentinel([("localhost", int(port)) for port in ports], min_other_sentinels=2,
                          sentinel_kwargs=secure, **secure)
client = sentinel.master_for("shop")


def wait_until_on(node):
    deadline = time.monotonic() + 40
    while time.monotonic() < deadline:
        try:
            if client.info("server")["node"] == node:
                return
            client.connection_pool.disconnect()
        except redis.ConnectionError as error:
            print(error)
        time.sleep(0.05)
    raise SystemExit(f"the client has not reached {node}")


wait_until_on("n1")
assert sentinel.discover_master("shop")[0] == "localhost"
assert client.incr("visits") == 1
os.kill(int(first), signal.SIGKILL)
wait_until_on("n2")
assert client.incr("visits") == 2
