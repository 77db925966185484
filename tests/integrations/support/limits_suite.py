"""A pytest plugin that runs the tests of `limits` with the Atoll storages instead of the built-in storages."""

import os

import pytest
from atoll_client.limits import AsyncAtollStorage, AtollStorage

URI = f"atoll://{os.environ['SUITE_ENDPOINTS'].replace('http://', '')}?timeout=30"


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc):
    for node in metafunc.definition.listchain():
        node.own_markers = [marker for marker in node.own_markers if marker.name != "parametrize"]
    is_async = metafunc.definition.get_closest_marker("asyncio")
    values = {
        "uri": f"async+{URI}" if is_async else URI,
        "args": {},
        "fixture": None,
        "expected_instance": AsyncAtollStorage if is_async else AtollStorage,
    }
    names = [name for name in values if name in metafunc.fixturenames]
    # Some tests allow only 20 ms for a request. The suite also repeats its tests for Memcached.
    marks = pytest.mark.flaky(max_runs=5)
    arguments = pytest.param(*(values[name] for name in names), id="async" if is_async else "sync", marks=marks)
    metafunc.parametrize(names, [arguments])


@pytest.fixture(autouse=True)
def empty_storage():
    AtollStorage(URI).reset()
