"""Python libraries with a full cache or queue.

Most items are copies of one that the library has made, because making each would take minutes.
"""

import asyncio

import redis

import common
from common import ITEMS, main, program, show

# The default of 5 s would make the results depend on the load of the machine.
URL = f"{common.URL}?socket_timeout=60"
client = redis.from_url(URL)


def chunks():
    return (range(first, first + 1000) for first in range(0, ITEMS, 1000))


def use_django(**settings):
    import django
    from django.conf import settings as configuration

    configuration.configure(**settings)
    django.setup()


def django_cache(backend, **options):
    use_django(CACHES={"default": {"BACKEND": backend, "LOCATION": URL, "OPTIONS": options}})
    from django.core.cache import cache

    return cache


@program("Django at volume", "Django")
def django_set_many():
    cache = django_cache("django.core.cache.backends.redis.RedisCache")
    rows = {f"row{number}": number for number in range(ITEMS)}
    pages = {f"page{number}": "x" * 100_000 for number in range(100)}
    show("keys", client.dbsize)
    show("set_many()", lambda: cache.set_many(rows | pages, 600))
    show("get_many()", lambda: cache.get_many(rows | pages) == rows | pages)
    show("delete_many()", lambda: cache.delete_many(rows))


@program("django-redis at volume", "django-redis")
def django_redis():
    cache = django_cache("django_redis.cache.RedisCache", IGNORE_EXCEPTIONS=True)
    cache.set("other", 1, 600)
    for numbers in chunks():
        client.mset({cache.make_key(f"row{number}"): number for number in numbers})
    show("get", lambda: cache.get("row7"))
    show("delete_pattern()", lambda: cache.delete_pattern("row*"))
    show("get", lambda: cache.get_many(["row7", "other"]))


@program("django-cacheops at volume", "django-cacheops")
def cacheops():
    use_django(INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "cacheops"],
               DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
               CACHEOPS_REDIS=URL, CACHEOPS={"auth.*": {"ops": "all", "timeout": 3600}})
    from django.contrib.auth.models import Group
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
    group = Group.objects.create(name="old")
    names = lambda: [group.name for group in Group.objects.all()]
    client.flushdb()
    show("names", names)
    [dependents] = client.keys("conj:*")
    result = client.get(client.srandmember(dependents))
    for numbers in chunks():
        queries = {f"q:{number:032}": result for number in numbers}
        client.mset(queries)
        client.sadd(dependents, *queries)
    group.name = "new"
    show("keys", client.dbsize)
    show("save()", group.save)
    show("names", names)


@program("fastapi-cache2 at volume", "fastapi-cache2")
def fastapi_cache():
    from fastapi_cache import FastAPICache
    from fastapi_cache.backends.redis import RedisBackend

    for numbers in chunks():
        client.mset({f"pages:shop:{number}": "page" for number in numbers})
    FastAPICache.init(RedisBackend(redis.asyncio.from_url(URL)), prefix="pages")
    show("keys", client.dbsize)
    show("clear()", lambda: asyncio.run(FastAPICache.clear("shop")))


@program("Celery at volume", "celery")
def celery():
    from celery import Celery

    app = Celery(broker=common.URL)
    app.send_task("double", [1])
    task = client.lpop("celery")
    for numbers in chunks():
        client.lpush("celery", *[task] * len(numbers))
    show("size", lambda: client.llen("celery"))
    show("purge()", app.control.purge)
    show("size", lambda: client.llen("celery"))


@program("Dramatiq at volume", "dramatiq")
def dramatiq():
    from dramatiq import Message
    from dramatiq.brokers.redis import RedisBroker

    broker = RedisBroker(url=URL)
    broker.declare_queue("default")
    broker.enqueue(Message("default", "double", (1,), {}, {}))
    [message] = client.hvals("dramatiq:default.msgs")
    for numbers in chunks():
        client.hset("dramatiq:default.msgs", mapping=dict.fromkeys(numbers, message))
        client.rpush("dramatiq:default", *numbers)
    show("size", lambda: broker.do_qsize("default"))
    show("flush()", lambda: broker.flush("default"))
    show("size", lambda: broker.do_qsize("default"))


main()
