"""Redis clients for the scripts in this folder, on redis-py.

Neither client repeats a command. A silent retry would hide a fault, or execute a write twice.
"""

import redis


def connect(port):
    """Returns a client of redis-py that raises error replies, and does not convert other replies."""
    client = redis.Redis(port=port, protocol=2, decode_responses=True, socket_timeout=60,
                         retry=redis.retry.Retry(redis.backoff.NoBackoff(), 0))
    client.response_callbacks.clear()
    return client


class Wrong(Exception):
    """The data on the nodes is not what it must be."""
