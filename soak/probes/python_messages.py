"""Clients, locks, messages and queues in Python libraries."""

import asyncio
import signal
import subprocess
import sys
import time

from common import NODES, URL, main, pause, program, show


@program("redis-py", "redis")
def redis_py():
    import redis

    client = redis.from_url(URL, decode_responses=True)
    double = client.register_script("return redis.call('INCRBY', KEYS[1], ARGV[1]) * 2")
    show("pipeline", lambda: client.pipeline().set("a", 1).incr("a").execute())
    show("lock", lambda: client.lock("job", timeout=30).acquire())
    show("script", lambda: double(["a"], [3]))
    pause()
    show("pipeline", lambda: client.pipeline().incr("a").get("a").execute())
    show("script", lambda: double(["a"], [3]))
    show("locked", lambda: client.lock("job", timeout=30).acquire(blocking=False))
    show("transaction", lambda: client.transaction(lambda it: it.multi() or it.incr("a"), "a"))
    with client.lock("other", timeout=30):
        show("held", lambda: client.exists("other"))
    show("released", lambda: client.exists("other"))


@program("redis-py with its cache", "redis")
def redis_py_cache():
    import redis
    from redis.cache import CacheConfig

    # Redis 7.0, which this is compared with, has tracking too. Only there is the check left out.
    if "tombolo_version" not in redis.from_url(URL).info("server"):
        redis.connection.CacheProxyConnection.MIN_ALLOWED_VERSION = "7.0.0"
    reader = redis.from_url(URL, protocol=3, cache_config=CacheConfig(), decode_responses=True)
    writer = redis.from_url(URL)

    def follows(value):
        """Returns the value once the reader has it, and the number of keys in its cache."""
        writer.set("price", value)
        while reader.get("price") != value:
            time.sleep(0.01)
        return reader.get("price"), reader.get_cache().size

    def stale_reads():
        """Counts the reads that miss the client's own write."""
        return sum(reader.set("own", it) and reader.get("own") != str(it) for it in range(500))

    for value in ("1", "2"):
        show("follows", lambda: follows(value))
    pause()
    for value in ("3", "4"):
        show("follows", lambda: follows(value))
    show("stale reads", stale_reads)


@program("redis-py with Sentinel", "redis")
def redis_py_with_sentinel():
    import redis

    client = redis.Sentinel(NODES).master_for("programs")
    show("incr", lambda: client.incr("a"))
    show("lock", lambda: client.lock("job", timeout=30).acquire())
    pause()
    show("pipeline", lambda: client.pipeline().incr("a").get("a").execute())
    show("locked", lambda: client.lock("job", timeout=30).acquire(blocking=False))


@program("python-redis-lock")
def python_redis_lock():
    import redis
    import redis_lock

    client = redis.from_url(URL)
    lock = redis_lock.Lock(client, "job", expire=60)
    show("acquire", lock.acquire)
    pause()
    show("taken", lambda: redis_lock.Lock(client, "job").acquire(blocking=False))
    show("release", lock.release)
    show("free", lambda: redis_lock.Lock(client, "job").acquire(blocking=False))


@program("pottery")
def pottery():
    import redis
    from pottery import NextID, RedisDict, Redlock

    client = redis.from_url(URL)
    lock = Redlock(key="job", masters={client}, auto_release_time=60)
    show("acquire", lock.acquire)
    ids = NextID(key="ids", masters={client})
    show("next", lambda: next(ids))
    people = RedisDict({"ada": 1}, redis=client, key="people")
    pause()
    show("next", lambda: next(ids))
    show("release", lock.release)
    show("free", lambda: Redlock(key="job", masters={client}).acquire(blocking=False))
    show("dict", lambda: dict(people))


LOCK_HOLDER = """
import sys, portalocker, redis
lock = portalocker.RedisLock("job", connection=redis.from_url(sys.argv[1], decode_responses=True))
lock.acquire()
print("locked", flush=True)
sys.stdin.read()
"""


@program("portalocker")
def portalocker_lock():
    import portalocker
    import redis

    def acquires(seconds):
        client = redis.from_url(URL, decode_responses=True)
        try:
            with portalocker.RedisLock("job", connection=client, timeout=seconds):
                return True
        except portalocker.AlreadyLocked:
            return False

    def contend():
        """Tries the lock while its holder runs, and while the holder is suspended. portalocker
        removes a hung holder with CLIENT KILL, which works only on the holder's node."""
        with subprocess.Popen([sys.executable, "-c", LOCK_HOLDER, URL], text=True,
                              stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            try:
                if holder.stdout.readline() != "locked\n":
                    raise ConnectionError("the holder did not get the lock")
                while_running = acquires(0.3)
                holder.send_signal(signal.SIGSTOP)
                return {"while it runs": while_running, "while it hangs": acquires(5)}
            finally:
                holder.kill()

    show("acquired", contend)
    pause()
    show("acquired", contend)


def received(messages, seconds=10):
    """Waits for the next message of a list."""
    until = time.monotonic() + seconds
    while not messages and time.monotonic() < until:
        time.sleep(0.02)
    return messages.pop(0) if messages else "nothing came"


@program("python-socketio")
def socketio():
    import threading

    import socketio as library

    def server():
        server = library.Server(client_manager=library.RedisManager(URL), async_mode="threading")
        server.manager.initialize()
        return server

    listens, speaks = server(), library.RedisManager(URL, write_only=True)
    messages = []
    listens.manager._handle_emit = lambda message: messages.append(message["data"])
    threading.Event().wait(1)
    show("emit", lambda: speaks.emit("news", "one"))
    show("received", lambda: received(messages))
    pause()
    # A message that is published before the subscriber is back is lost, as with Redis.
    threading.Event().wait(3)
    show("emit", lambda: speaks.emit("news", "two"))
    show("received", lambda: received(messages))


def layer(backend):
    """Sends to a group of channels over a layer of Django Channels."""
    async def talk():
        layer = backend(hosts=[URL])
        mine = await layer.new_channel()
        await layer.group_add("room", mine)
        await layer.group_send("room", {"type": "news", "text": "hello"})
        return await asyncio.wait_for(layer.receive(mine), 5)
    return lambda: asyncio.run(talk())["text"]


@program("channels_redis (pub/sub)", "channels_redis")
def channels_pubsub():
    from channels_redis.pubsub import RedisPubSubChannelLayer

    show("talk", layer(RedisPubSubChannelLayer))
    pause()
    show("talk", layer(RedisPubSubChannelLayer))


@program("channels_redis (core)", "channels_redis")
def channels_core():
    from channels_redis.core import RedisChannelLayer

    show("talk", layer(RedisChannelLayer))
    pause()
    show("talk", layer(RedisChannelLayer))


@program("Celery (results)", "celery")
def celery_results():
    from celery import Celery, states

    app = Celery(broker="memory://", backend=URL)
    app.backend.store_result("one", 1, states.SUCCESS)
    show("get", lambda: app.AsyncResult("one").get(timeout=5))
    pause()
    show("get", lambda: app.AsyncResult("one").get(timeout=5))
    show("store", lambda: app.backend.store_result("two", 2, states.SUCCESS))
    show("get", lambda: app.AsyncResult("two").get(timeout=5))


@program("Celery (broker)", "celery")
def celery_broker(url=URL, **options):
    from celery import Celery
    from celery.contrib.testing.worker import start_worker

    app = Celery(broker=url, backend=url)
    app.conf.update(broker_connection_retry_on_startup=True, broker_transport_options=options,
                    result_backend_transport_options=options)

    @app.task(name="double")
    def double(number):
        return number * 2

    with start_worker(app, perform_ping_check=False, shutdown_timeout=30):
        show("task", lambda: double.delay(1).get(timeout=10))
        pause()
        show("task", lambda: double.delay(2).get(timeout=10))


@program("Celery with Sentinel", "celery")
def celery_with_sentinel():
    celery_broker(";".join(f"sentinel://{host}:{port}" for host, port in NODES),
                  master_name="programs")


@program("Huey")
def huey():
    from huey import RedisHuey

    queue = RedisHuey("shop", url=URL, blocking=False)

    @queue.task()
    def double(number):
        return number * 2

    def work():
        result = double(4)
        queue.execute(queue.dequeue())
        return result.get()

    show("task", work)
    pause()
    show("task", work)


main()
