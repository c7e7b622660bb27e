"""Python libraries that use streams."""

import asyncio
import atexit
import subprocess
import sys
import threading
import time

import redis

from common import NODES, URL, main, pause, program, show

client = redis.from_url(URL)


def in_background():
    """Starts an event loop that also runs during the pause. Returns a function that runs a
    coroutine in that loop, and returns its result."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return lambda coroutine: asyncio.run_coroutine_threadsafe(coroutine, loop).result()


def eventually(holds):
    until = time.monotonic() + 10
    while not holds() and time.monotonic() < until:
        time.sleep(0.02)
    return holds()


def show_group(stream, group):
    """Shows that a group has acknowledged all entries."""
    show("acknowledged", lambda: eventually(lambda: not client.xpending(stream, group)["pending"]))
    show("lag", lambda: [it["lag"] for it in client.xinfo_groups(stream)])


@program("RQ")
def rq():
    from rq import Queue, Retry, Worker

    queue = Queue(connection=client)
    # The worker ends by itself if this program is killed.
    worker = subprocess.Popen([sys.executable, "-m", "rq.cli", "worker", "--url", URL,
                               "--max-idle-time", "30"], stdout=subprocess.DEVNULL)
    atexit.register(worker.kill)

    def result(job):
        """Waits for the job's entry in its stream of results."""
        latest = job.latest_result(timeout=20)
        return latest.type.name, latest.return_value

    first = queue.enqueue(len, "four")
    show("result", lambda: result(first))
    dependent = queue.enqueue(abs, -3, depends_on=Queue("later", client).enqueue(len, "seven"))
    eventually(lambda: Worker.all(client)[0].get_state() == "idle")
    # The worker sends a heartbeat before it blocks, and ends if that gets -UNCERTAIN.
    eventually(lambda: any(it["cmd"] == "blmove" for node in NODES
                           for it in redis.Redis(*node).client_list()))
    # Its first attempt goes to the leader.
    time.sleep(0.5)
    pause()
    show("result", lambda: result(first))
    show("moved", lambda: queue.enqueue_job(dependent.dependency).origin)
    show("dependent", lambda: result(dependent))
    show("failing", lambda: result(queue.enqueue(abs, "no number", retry=Retry(max=2))))


@program("taskiq (streams)", "taskiq-redis")
def taskiq():
    from taskiq.api import run_receiver_task
    from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

    call = in_background()
    # The worker claims a task after this time, if the reply that delivered the task was lost.
    broker = RedisStreamBroker(URL, idle_timeout=2000, xread_block=500)
    broker.with_result_backend(RedisAsyncResultBackend(URL))

    @broker.task("double")
    async def double(number):
        return number * 2

    async def start():
        await broker.startup()
        return asyncio.create_task(run_receiver_task(broker))

    async def work(numbers):
        tasks = [await double.kiq(number) for number in numbers]
        return [(await task.wait_result(0.05, timeout=10)).return_value for task in tasks]

    _worker = call(start())
    show("tasks", lambda: call(work(range(10))))
    show_group("taskiq", "taskiq")
    pause()
    show("tasks", lambda: call(work(range(10, 20))))
    show_group("taskiq", "taskiq")


@program("FastStream (streams)", "faststream")
def faststream():
    from faststream.redis import RedisBroker, StreamSub

    call = in_background()
    broker = RedisBroker(URL, logger=None)
    read, shared = [], []

    @broker.subscriber(stream=StreamSub("orders", last_id="0"))
    async def reader(number: int):
        read.append(number)

    for consumer in ("ada", "bob"):
        @broker.subscriber(stream=StreamSub("orders", group="shop", consumer=consumer))
        async def member(number: int):
            shared.append(number)

    def publish(numbers):
        for number in numbers:
            show("publish", lambda: bool(call(broker.publish(number, stream="orders"))))
        eventually(lambda: min(len(read), len(shared)) >= numbers.stop)
        show("reader", lambda: read)
        show("group", lambda: sorted(shared))
        show_group("orders", "shop")

    call(broker.start())
    publish(range(10))
    pause()
    publish(range(10, 20))


main()
