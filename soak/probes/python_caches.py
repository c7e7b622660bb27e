"""Caches, sessions and rate limits in Python libraries."""

import asyncio

from common import HOST, PORT, URL, main, pause, program, show


def serve_flask(app, visit):
    """Visits a page with one browser, before and after a node was killed."""
    # Otherwise a failed call becomes a miss or the status 500, and is not repeated.
    app.debug = True
    browser = app.test_client()
    for _ in range(2):
        show("visit", lambda: visit(browser))
    pause()
    for _ in range(3):
        show("visit", lambda: visit(browser))


@program("Flask-Session")
def flask_session():
    import redis
    from flask import Flask, session
    from flask_session import Session

    app = Flask("shop")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(URL))
    Session(app)

    @app.get("/")
    def count():
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    serve_flask(app, lambda browser: browser.get("/").text)


@program("Flask-Caching")
def flask_caching():
    from flask import Flask
    from flask_caching import Cache

    app = Flask("shop")
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": URL})
    runs = []

    @app.get("/")
    @cache.cached()
    def page():
        runs.append(1)
        return f"made {len(runs)} times"

    @app.get("/clear")
    def clear():
        return str(cache.clear())

    serve_flask(app, lambda browser: browser.get("/").text)
    browser = app.test_client()
    show("clear", lambda: browser.get("/clear").text)
    show("visit", lambda: browser.get("/").text)


@program("Flask-Limiter")
def flask_limiter():
    from flask import Flask
    from flask_limiter import Limiter

    app = Flask("shop")
    limiter = Limiter(lambda: "user", app=app, storage_uri=URL)

    @app.get("/")
    @limiter.limit("3/hour")
    def page():
        return "ok"

    serve_flask(app, lambda browser: browser.get("/").status_code)


@program("limits")
def limits():
    from limits import parse, storage, strategies

    store = storage.storage_from_string(URL)
    kinds = [strategies.FixedWindowRateLimiter, strategies.SlidingWindowCounterRateLimiter,
             strategies.MovingWindowRateLimiter]
    three = parse("3/hour")
    limiters = [kind(store) for kind in kinds]
    for _ in range(2):
        for limiter in limiters:
            name = type(limiter).__name__
            show(name, lambda: limiter.hit(three, name))
    pause()
    for _ in range(2):
        for limiter in limiters:
            name = type(limiter).__name__
            show(name, lambda: limiter.hit(three, name))


def use_django(backend):
    """Uses the cache and the sessions of Django."""
    import django
    from django.conf import settings

    settings.configure(
        CACHES={"default": {"BACKEND": backend, "LOCATION": URL}},
        SESSION_ENGINE="django.contrib.sessions.backends.cache", SECRET_KEY="x")
    django.setup()
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import cache

    session = SessionStore()
    session["user"] = "ada"
    show("session", session.save)
    show("set_many", lambda: cache.set_many({"a": 1, "b": [2]}))
    show("add", lambda: [cache.add("a", 2), cache.add("c", 3)])
    show("incr", lambda: cache.incr("a"))
    pause()
    show("session", lambda: SessionStore(session.session_key)["user"])
    show("get_many", lambda: cache.get_many(["a", "b", "none"]))
    show("incr", lambda: cache.incr("a"))
    show("touch", lambda: [cache.touch("a", 100), cache.touch("none", 100)])
    show("delete_many", lambda: cache.delete_many(["a", "b"]))
    show("get", lambda: cache.get("a"))
    return cache


@program("Django")
def django_cache():
    use_django("django.core.cache.backends.redis.RedisCache")


@program("django-redis")
def django_redis():
    cache = use_django("django_redis.cache.RedisCache")
    show("delete_pattern", lambda: cache.delete_pattern("c*"))
    with cache.lock("job", timeout=10):
        show("locked", lambda: cache.lock("job").acquire(blocking=False))
    show("free", lambda: cache.lock("job", timeout=10).acquire(blocking=False))


@program("cachelib")
def cachelib():
    from cachelib import RedisCache

    cache = RedisCache(host=HOST, port=PORT)
    show("set_many", lambda: cache.set_many({"a": 1, "b": "two"}))
    show("add", lambda: cache.add("a", 2))
    pause()
    show("get_many", lambda: cache.get_many("a", "b", "c"))
    show("inc", lambda: cache.inc("a", 5))
    show("clear", cache.clear)


@program("dogpile.cache")
def dogpile():
    from dogpile.cache import make_region

    region = make_region().configure("dogpile.cache.redis", expiration_time=100, arguments={
        "url": URL, "distributed_lock": True, "lock_timeout": 10, "thread_local_lock": False})
    made = []
    create = lambda: made.append(1) or len(made)
    show("first", lambda: region.get_or_create("a", create))
    show("again", lambda: region.get_or_create("a", create))
    pause()
    show("kept", lambda: region.get_or_create("a", create))
    show("other", lambda: region.get_or_create("b", create))


def run_async(steps):
    """Runs an asynchronous program, whose calls are shown one after the other."""
    with asyncio.Runner() as runner:
        steps(lambda label, call: show(label, lambda: runner.run(call())))


@program("aiocache")
def aiocache():
    from aiocache import RedisCache
    from aiocache.lock import RedLock
    from aiocache.serializers import JsonSerializer

    cache = RedisCache(endpoint=HOST, port=PORT, serializer=JsonSerializer())

    async def locked():
        async with RedLock(cache, "job", lease=2):
            return await cache.exists("job-lock")

    def steps(show):
        show("multi_set", lambda: cache.multi_set([("a", 1), ("b", 2)]))
        show("locked", locked)
        pause()
        show("multi_get", lambda: cache.multi_get(["a", "b", "c"]))
        show("unlocked", lambda: cache.exists("job-lock"))
        show("increment", lambda: cache.increment("n"))
    run_async(steps)


@program("cashews")
def cashews():
    from cashews import Cache

    cache = Cache()
    cache.setup(URL, suppress=False)
    made = []

    @cache(ttl="1m", key="page:{number}")
    async def page(number):
        made.append(number)
        return len(made)

    async def locked():
        async with cache.lock("job", expire=10):
            return await cache.is_locked("job")

    def steps(show):
        show("page", lambda: page(1))
        show("page again", lambda: page(1))
        show("incr", lambda: cache.incr("n"))
        pause()
        show("page", lambda: page(1))
        show("incr", lambda: cache.incr("n"))
        show("locked", locked)
        show("unlocked", lambda: cache.is_locked("job"))
        show("delete_match", lambda: cache.delete_match("page:*"))
        show("page anew", lambda: page(1))
    run_async(steps)


@program("cashews with its cache", "cashews")
def cashews_with_its_cache():
    from cashews import Cache
    from cashews.backends.memory import Memory

    # cashews gets no invalidations over RESP3, which is the default of redis-py 8.
    url = f"{URL}?protocol=2"
    copies = Memory()
    reader = Cache()
    reader.setup(url, client_side=True, local_cache=copies, suppress=False)
    writer = Cache()
    writer.setup(url, client_side=True, suppress=False)

    async def follows(value):
        """Returns the reader's value, and its local copy, once the invalidation has come."""
        await reader.get("price")
        await writer.set("price", value)
        for _ in range(500):
            if await reader.get("price") == value:
                break
            await asyncio.sleep(0.01)
        return await reader.get("price"), await copies.get("price")

    def steps(show):
        for value in ("1", "2"):
            show("follows", lambda: follows(value))
        pause()
        for value in ("3", "4"):
            show("follows", lambda: follows(value))
    run_async(steps)


@program("fastapi-cache2")
def fastapi_cache():
    from fastapi import FastAPI
    from fastapi.testclient import TestClient
    from fastapi_cache import FastAPICache
    from fastapi_cache.backends.redis import RedisBackend
    from fastapi_cache.decorator import cache
    from redis import asyncio as aioredis

    app = FastAPI()
    made = []

    @app.get("/")
    @cache(expire=60)
    async def page():
        made.append(1)
        return len(made)

    @app.on_event("startup")
    async def startup():
        FastAPICache.init(RedisBackend(aioredis.from_url(URL)), prefix="pages")

    with TestClient(app) as browser:
        show("visit", lambda: browser.get("/").json())
        show("visit", lambda: browser.get("/").json())
        pause()
        show("visit", lambda: browser.get("/").json())


@program("slowapi")
def slowapi():
    from fastapi import FastAPI, Request
    from fastapi.testclient import TestClient
    from slowapi import Limiter, _rate_limit_exceeded_handler
    from slowapi.errors import RateLimitExceeded

    app = FastAPI()
    app.state.limiter = Limiter(key_func=lambda request: "user", storage_uri=URL)
    app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)

    @app.get("/")
    @app.state.limiter.limit("3/hour")
    async def page(request: Request):
        return "ok"

    browser = TestClient(app)
    for _ in range(2):
        show("visit", lambda: browser.get("/").status_code)
    pause()
    for _ in range(2):
        show("visit", lambda: browser.get("/").status_code)


@program("Litestar")
def litestar():
    from litestar import Litestar, Request, get
    from litestar.middleware.rate_limit import RateLimitConfig
    from litestar.middleware.session.server_side import ServerSideSessionConfig
    from litestar.stores.redis import RedisStore
    from litestar.testing import TestClient

    store = RedisStore.with_client(URL)

    @get("/")
    async def count(request: Request) -> int:
        visits = request.session.get("visits", 0) + 1
        request.session["visits"] = visits
        return visits

    @get("/clear")
    async def clear() -> None:
        await store.delete_all()

    middleware = [ServerSideSessionConfig(renew_on_access=True).middleware,
                  RateLimitConfig(rate_limit=("hour", 6)).middleware]
    app = Litestar([count, clear], middleware=middleware,
                   stores={"sessions": store, "rate_limit": store})
    with TestClient(app) as browser:
        show("visit", lambda: browser.get("/").text)
        show("visit", lambda: browser.get("/").text)
        pause()
        show("visit", lambda: browser.get("/").text)
        show("clear", lambda: browser.get("/clear").status_code)
        show("visit", lambda: browser.get("/").text)


@program("starsessions")
def starsessions():
    from starlette.applications import Starlette
    from starlette.middleware import Middleware
    from starlette.responses import PlainTextResponse
    from starlette.routing import Route
    from starlette.testclient import TestClient
    from starsessions import SessionAutoloadMiddleware, SessionMiddleware
    from starsessions.stores.redis import RedisStore

    async def count(request):
        request.session["visits"] = request.session.get("visits", 0) + 1
        return PlainTextResponse(str(request.session["visits"]))

    sessions = Middleware(SessionMiddleware, store=RedisStore(URL), cookie_https_only=False)
    app = Starlette(routes=[Route("/", count)],
                    middleware=[sessions, Middleware(SessionAutoloadMiddleware)])
    with TestClient(app) as browser:
        for _ in range(2):
            show("visit", lambda: browser.get("/").text)
        pause()
        for _ in range(2):
            show("visit", lambda: browser.get("/").text)


main()
