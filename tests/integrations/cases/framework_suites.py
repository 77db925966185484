"""Runs the unmodified backend tests of Django and `limits` with the adapters of the Python client."""

import os
import subprocess
import sys
from pathlib import Path

from cluster import REGIONS
from harness import case, check
from suites import check_report, unpack_source

SUPPORT = Path(__file__).resolve().parents[1] / "support"

# Tests that must fail, with the reason. docs/guides/python-frameworks.md repeats these lists.
DJANGO_EXCEPTIONS = dict.fromkeys(
    ("test_cull", "test_zero_cull"), "MAX_ENTRIES is ignored, as in the Redis and Memcached backends"
)
# Tests that may fail, with the reason.
LIMITS_TOLERATED = dict.fromkeys(
    (f"test_sliding_window_counter_previous_window[{kind}]" for kind in ("sync", "async")),
    "allows 30 ms for six requests, including two durable writes",
)

# The tests that apply to every storage. The other tests cover specific built-in storages.
LIMITS_TESTS = (
    "tests/test_storage.py::TestConcreteStorages",
    "tests/test_strategy.py",
    "tests/aio/test_storage.py::TestConcreteStorages",
    "tests/aio/test_strategy.py",
    "tests/integration/test_concurrency.py",
)


def run_pytest(sandbox, cluster, source, *arguments):
    """Returns the path of the JUnit report."""
    environment = os.environ | {
        "PYTHONPATH": f"{SUPPORT}:{Path('src/clients/python').resolve()}",
        "SUITE_ENDPOINTS": ",".join(node.url for node in cluster.nodes),
    }
    report, log = sandbox.directory / "report.xml", sandbox.directory / "suite.log"
    pytest = ("-m", "pytest", "--timeout=600", "--tb=short", "-p", "no:cacheprovider", f"--junitxml={report}")
    with open(log, "w") as output:
        options = {"cwd": source, "env": environment, "stdout": output, "stderr": subprocess.STDOUT}
        status = sandbox.spawn(sys.executable, *pytest, *arguments, **options).wait()
    check(status in (0, 1), f"pytest did not finish:\n{log.read_text()[-2000:]}")
    return report


@case
def django_suite(sandbox):
    source = unpack_source(sandbox, "django") / "tests"
    cluster = sandbox.cluster("suite", regions=REGIONS)
    report = run_pytest(sandbox, cluster, source, SUPPORT / "django_suite.py")
    return check_report(report, DJANGO_EXCEPTIONS)


@case
def limits_suite(sandbox):
    source = unpack_source(sandbox, "limits")
    # The suite's own options and fixtures start Redis, Memcached and MongoDB in Docker.
    options = ("--noconftest", "-o", "addopts=", "-p", "limits_suite")
    options += ("-o", "asyncio_default_fixture_loop_scope=function")
    # Some tests need a request to take less than 20 ms, so other nodes must not compete for the CPU.
    cluster = sandbox.cluster("suite")
    report = run_pytest(sandbox, cluster, source, *options, *LIMITS_TESTS)
    return check_report(report, {}, LIMITS_TOLERATED)
