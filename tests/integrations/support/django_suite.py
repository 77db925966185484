"""Applies Django's generic backend tests to the Atoll backends. Runs in Django's `tests` directory."""

import os

import django
from django.conf import settings

LOCATION = os.environ["SUITE_ENDPOINTS"]
OPTIONS = {"timeout": 30}

settings.configure(
    SECRET_KEY="suite",
    USE_TZ=False,
    ALLOWED_HOSTS=["testserver"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
    SESSION_ATOLL={"LOCATION": LOCATION, "OPTIONS": OPTIONS},
)
django.setup()

# These modules require the settings.
from atoll_client.django.sessions import SessionStore
from cache import tests as cache_tests
from django.db import connection
from django.test import SimpleTestCase, TestCase, override_settings
from sessions_tests import tests as session_tests

with connection.schema_editor() as editor:
    editor.create_model(cache_tests.Poll)

CACHES = cache_tests.caches_setting_for_tests(
    {"BACKEND": "atoll_client.django.cache.AtollCache", "LOCATION": LOCATION, "OPTIONS": OPTIONS}
)


@override_settings(CACHES=CACHES)
class CacheTests(cache_tests.BaseCacheTests, TestCase):
    pass


class SessionTests(session_tests.SessionTestsMixin, SimpleTestCase):
    backend = SessionStore


@override_settings(SESSION_ATOLL={"LOCATION": LOCATION, "OPTIONS": OPTIONS | {"consistency": "global_quorum"}})
class GlobalQuorumSessionTests(SessionTests):
    pass
