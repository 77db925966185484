"""Tests the Django and `limits` adapters in situations that the frameworks' own suites omit.

A docstring that names an issue describes a bug in a comparable adapter.
"""

import asyncio
import contextlib
import multiprocessing
import os
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus

import django
import limits
from atoll_client import AtollError, Client
from atoll_client.django.cache import AtollCache
from atoll_client.django.sessions import SessionStore
from atoll_client.limits import AtollStorage
from cases.clients import Run, equal
from cluster import REGIONS, Failed, until
from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, UpdateError
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import CacheKeyWarning
from django.http import HttpResponse
from django.test import RequestFactory, override_settings
from harness import MIB, case, check, cli, note
from limits.errors import ConfigurationError, StorageError
from limits.strategies import STRATEGIES

EAST, WEST, SOUTH = REGIONS
SITUATIONS = []
situation = SITUATIONS.append


class Application(Run):
    """Creates adapters that share a namespace."""

    def settings(self, endpoints=None, **options):
        urls = [endpoint.url for endpoint in endpoints or self.cluster.nodes]
        return {"LOCATION": urls, "OPTIONS": {"namespace": self.namespace, "timeout": 30, **options}}

    def cache(self, endpoints=None, prefix="", **options):
        params = self.settings(endpoints, **options)
        return AtollCache(params["LOCATION"], params | {"KEY_PREFIX": prefix})

    def session(self, key=None, endpoints=None, **options):
        with override_settings(SESSION_ATOLL=self.settings(endpoints, **options)):
            return SessionStore(key)

    def log_in(self, **options):
        session = self.session(**options)
        session["user"] = "ann"
        session.save()
        return session.session_key

    def limiters(self, endpoints=None, **options):
        hosts = ",".join(endpoint.url.removeprefix("http://") for endpoint in endpoints or self.cluster.nodes)
        storage = limits.storage.storage_from_string(f"atoll://{hosts}/{self.namespace}?timeout=30", **options)
        return [strategy(storage) for strategy in STRATEGIES.values()]


def raises(kind, function, *arguments):
    try:
        result = function(*arguments)
    except kind:
        return
    raise Failed(f"expected {kind.__name__}, found {result!r}")


def in_threads(function, count):
    with ThreadPoolExecutor(16) as threads:
        return list(threads.map(lambda _: function(), range(count)))


@situation
def atomic_add_and_incr(app):
    equal(sum(in_threads(lambda: app.cache().add("n", 0), 32)), 1)
    equal(sorted(in_threads(lambda: app.cache().incr("n"), 64)), list(range(1, 65)))
    equal(sorted(in_threads(lambda: asyncio.run(app.cache().aincr("n")), 32)), list(range(65, 97)))


@situation
def lock_across_regions(app):
    cli(app.east, "namespace", "put", app.namespace, "--home-region", EAST)
    caches = [app.cache([node], consistency="strong") for node in app.cluster.nodes]
    with ThreadPoolExecutor() as threads:
        equal(sum(threads.map(lambda cache: cache.add("lock", 1), caches)), 1)


@situation
def incr_keeps_timeouts(app):
    """jazzband/django-redis#181, #483, #499 and django/django#19875: increments changed the timeout."""
    cache = app.cache()
    cache.set("forever", 1, None)
    equal([cache.incr("forever", 1.5), cache.incr("forever", 0), cache.incr_version("forever")], [2.5, 2.5, 2])
    cache.set("brief", 0, 2)

    def has_expired():
        try:
            cache.incr("brief")
        except ValueError:
            return True

    until("the incremented entry expires", has_expired, seconds=10, pause=0)
    equal([cache.get("brief"), cache.delete("brief"), cache.get("forever", version=2)], [None, False, 2.5])


@situation
def unusual_timeouts(app):
    """jazzband/django-redis#60 and #293: a negative timeout stored the value forever."""
    cache = app.cache()
    cache.set("k", "old", None)
    equal([cache.touch("k", None), cache.add("k", "new", -1), cache.get("k")], [True, False, "old"])
    cache.set("k", "new", -1)
    equal([cache.add("k", "new", -1), cache.get("k"), cache.touch("k", None)], [True, None, False])
    cache.set("k", "long", 10**12)
    equal(cache.get("k"), "long")
    cache.set("k", "short", 0.2)
    until("the entry expires", lambda: not cache.has_key("k"), seconds=10)


@situation
def unusual_keys_and_values(app):
    cache = app.cache()
    keys = ["", "..", "{tag}", "%7Btag%7D", "\0", "\ud800", "漢" * 5000, "漢" * 5000 + "x", 7]
    values = [True, 1.0, 2**100, -(2**200), float("inf"), HTTPStatus.OK, "z:1", b"\xff" * 20 * MIB, None]
    with warnings.catch_warnings(action="ignore", category=CacheKeyWarning):
        equal(cache.set_many(dict(zip(keys, values))), [])
        found = cache.get_many(keys)
    equal([(type(value), value) for value in found.values()], [(type(value), value) for value in values])
    cache.set("k", "old")
    equal([cache.set_many({"k": os.urandom(MIB), "small": 1}), cache.get("k")], [["k"], None])
    large = dict.fromkeys(range(20), os.urandom(700_000))
    cache.set_many(large)
    check(cache.get_many(range(2500)) == large, "a read above the limits of one request is incomplete")


@situation
def clear_is_limited_to_one_cache(app):
    caches = [app.cache(prefix=prefix) for prefix in ("a", "", "ab", "a|")]
    for cache in caches:
        cache.set_many(dict.fromkeys(range(10), 1))
    session_key = app.log_in()
    caches[0].clear()
    equal([len(cache.get_many(range(10))) for cache in caches], [0, 10, 10, 10])
    equal(app.session(session_key).get("user"), "ann")


@situation
def connections_are_shared_but_not_inherited(app):
    """django/django#18459: each request opened a connection. celery/celery#4187: forks shared a socket."""
    proxy = app.proxies()[0]
    connections = []
    proxy.verify_request = lambda *_: connections.append(None) or True
    for _ in range(40):
        with ThreadPoolExecutor(1) as thread, contextlib.closing(app.cache([proxy])) as cache:
            thread.submit(cache.set, "n", 0).result()
    check(len(connections) < 10, f"40 requests used {len(connections)} connections")
    # Each POST request counts as a write.
    before = proxy.writes
    cache.get_many(range(100))
    asyncio.run(cache.aget_many(range(100)))
    equal(proxy.writes - before, 2)

    def work(name):
        for number in range(25):
            cache.set(name, [name, number])
            equal(cache.get(name), [name, number])
            cache.incr("n")

    workers = [multiprocessing.get_context("fork").Process(target=work, args=[name]) for name in "abc"]
    for worker in workers:
        worker.start()
    work("parent")
    for worker in workers:
        worker.join()
    equal([cache.get("n"), *(worker.exitcode for worker in workers)], [100, 0, 0, 0])


@situation
def lost_responses_count_once(app):
    """alisaifee/limits#14: a failure after the increment left a counter without a TTL."""
    proxy, limit = app.proxies()[0], limits.parse("3/day")
    cache = app.cache([proxy])
    for operation, expected in (partial(cache.add, "n", 1), True), (partial(cache.incr, "n"), 2):
        proxy.on_write = partial(next, iter([b""]), None)
        equal(operation(), expected)
    for limiter in app.limiters([proxy]):
        proxy.on_write = partial(next, iter([b"", None, b""]), None)
        limiter.hit(limit, "{id}")
        equal(limiter.get_window_stats(limit, "{id}").remaining, 2)
    with Client(app.east.url) as client:
        counters = client.namespace(app.namespace).entries("counter")
        equal([bool(counter.expires_at) for counter in counters], [True, True])


@situation
def limits_under_concurrency(app):
    """alisaifee/flask-limiter#17: reading the statistics failed after the window had expired."""
    for limiter in app.limiters():
        equal(sum(in_threads(partial(limiter.hit, limits.parse("20/day"), cost=3), 48)), 6)
    # The hits of this moving window fall into different intervals.
    moving = app.limiters()[list(STRATEGIES).index("moving-window")]
    equal(sum(in_threads(partial(moving.hit, limits.parse("20/10 seconds")), 48)), 20)
    brief = limits.parse("2/second")
    for limiter in app.limiters():
        limiter.hit(brief)
    time.sleep(3.5)
    equal([limiter.get_window_stats(brief).remaining for limiter in app.limiters()], [2, 2, 2])
    for uri in "atoll://", "atoll://host:1?typo=1", "atoll://host:1?timeout=soon":
        raises(ConfigurationError, AtollStorage, uri)


@situation
def session_keys(app):
    key = app.log_in()
    raises(CreateError, app.session(key).save, True)
    raises(CreateError, app.session(key, consistency="global_quorum").save, True)
    for cookie in "chosen-by-an-attacker", "{a}/../" * 1000:
        session = app.session(cookie)
        session.save()
        check(session.session_key != cookie, "a client chose its session key")
    # A request that only extends the session does not undo the change of a concurrent request.
    reader, writer = app.session(key), app.session(key)
    reader.get("user")
    writer["cart"] = 1
    writer.save()
    reader.save()
    equal(app.session(key).get("cart"), 1)


@situation
def outage_keeps_the_cookie(app):
    """martinrusev/django-redis-sessions#60: a timeout during a load logged the user out."""
    proxy, key = app.proxies()[0], app.log_in()
    proxy.is_frozen = True
    request = RequestFactory().get("/", HTTP_COOKIE=f"sessionid={key}")
    with override_settings(SESSION_ATOLL=app.settings([proxy], timeout=1)):
        middleware = SessionMiddleware(lambda request: HttpResponse(request.session.get("user")))
        raises(AtollError, middleware, request)
        equal(dict(middleware.process_response(request, HttpResponse(status=500)).cookies), {})
    limiter = app.limiters([proxy], timeout=1, wrap_exceptions=True)[0]
    raises(StorageError, limiter.hit, limits.parse("1/day"))
    equal(limiter.storage.check(), False)


@situation
def partition(app):
    """django/django#5950 and alex-oleshkevich/starsessions#58: a concurrent save undid a logout."""
    key, limit = app.log_in(), limits.parse("10/day")
    app.cache().set("n", 0)
    app.settle()
    app.set_links("pause")
    app.session(key).flush()
    remote = app.session(key, preferred_region=WEST)
    remote["cart"] = 1
    remote.save()
    for region in EAST, WEST:
        app.cache(preferred_region=region).incr("n")
        for limiter in app.limiters(preferred_region=region):
            limiter.hit(limit, cost=2)
    app.set_links("resume")
    app.settle()
    equal([app.session(key, preferred_region=region).get("user") for region in REGIONS], [None] * 3)
    raises(UpdateError, remote.save)
    equal(app.cache().get("n"), 2)
    equal([limiter.get_window_stats(limit).remaining for limiter in app.limiters()], [6, 6, 6])


@situation
def region_killed(app):
    durable, limit = {"consistency": "global_quorum"}, limits.parse("10/day")
    ended_key = app.log_in(**durable)
    app.session(ended_key, **durable).flush()
    key = app.log_in(**durable)
    app.east.kill()
    for region in WEST, SOUTH:
        found = [app.session(name, preferred_region=region, **durable).get("user") for name in (key, ended_key)]
        equal(found, ["ann", None])
    session = app.session(key, **durable)
    session["cart"] = 1
    session.save()
    app.settle()

    # Writes that the lost region has not replicated do not block their keys.
    until("the adapters use the first region", lambda: app.cache().set("k", 1) or app.cache([app.east]).get("k"))
    app.set_links("pause")
    app.cache().set("unreplicated", 1)
    app.east.kill()
    equal([app.cache().get("unreplicated"), app.cache().add("unreplicated", 2)], [None, True])
    equal([limiter.hit(limit) for limiter in app.limiters()], [True] * 3)
    app.cache().clear()


@case
def adapters(sandbox):
    if not settings.configured:
        settings.configure(SECRET_KEY="adapters")
        django.setup()
    sandbox.enter_context(override_settings(SECRET_KEY="adapters", SESSION_ENGINE=SessionStore.__module__))
    cluster = sandbox.cluster("adapters", regions=REGIONS)
    for function in SITUATIONS:
        name = function.__name__.replace("_", "-")
        note(name)
        with Application(cluster, None, name) as app:
            app.settle()
            function(app)
    return f"the adapters passed {len(SITUATIONS)} situations"
