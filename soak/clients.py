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


# Only encodes commands, and never connects.
PACKER = redis.Connection()


def pack(commands):
    """Encodes commands once, so that `Connection.send_packed` can send them many times."""
    return PACKER.pack_commands(commands)


class Wrong(Exception):
    """The data on the nodes is not what it must be."""


class ErrorReply(Exception):
    """An error reply. Its text is the entire reply, such as `TRYAGAIN ...`."""


class Connection:
    """One TCP connection, which sends only the commands that it is given.

    Replies are as RESP2 has them: bytes, an integer, None or a list. An error reply is returned as
    an `ErrorReply`, and not raised. A broken connection or a timeout raises `redis.RedisError`, and
    the caller must not use the connection afterwards.
    """

    def __init__(self, port, timeout=120):
        self.connection = redis.Connection(
            host="127.0.0.1", port=port, protocol=2, driver_info=None, socket_timeout=timeout,
            socket_connect_timeout=timeout, retry=redis.retry.Retry(redis.backoff.NoBackoff(), 0))
        self.connection.connect()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def call(self, *arguments):
        """Sends one command, and returns its reply."""
        self.send([arguments])
        return self.read()

    def send(self, commands):
        """Sends commands as one pipeline. The caller must `read` once for each."""
        self.send_packed(pack(commands))

    def send_packed(self, packed):
        """Like `send`, for the result of `pack`."""
        self.connection.send_packed_command(packed)

    def read(self):
        """Returns the next reply."""
        try:
            return with_error_replies(self.connection.read_response())
        except redis.RedisError as error:
            # redis-py raises some replies, such as LOADING, as errors of the connection. Unlike real
            # errors of the connection, they have a status code.
            if isinstance(error, redis.ResponseError) or error.status_code:
                return with_error_replies(error)
            raise

    def close(self):
        self.connection.disconnect()


def with_error_replies(reply):
    """Replaces each exception of redis-py in a reply by an `ErrorReply`."""
    if isinstance(reply, list):
        return [with_error_replies(element) for element in reply]
    if isinstance(reply, redis.RedisError):
        # redis-py removes the error codes that it knows from the text.
        return ErrorReply(f"{reply.status_code} {reply}" if reply.status_code else str(reply))
    return reply
