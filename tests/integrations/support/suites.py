"""Downloads the test suites of Python packages, and compares their results with known exceptions."""

import importlib.metadata
import os
import sys
from pathlib import Path
from xml.etree import ElementTree

from cluster import command
from harness import check

CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "atoll"


def unpack_source(sandbox, package):
    """Returns the directory with the source distribution of an installed package."""
    version = importlib.metadata.version(package)
    archive = CACHE / f"{package}-{version}.tar.gz"
    if not archive.exists():
        download = ("download", "--no-deps", "--no-binary", package, "--dest", CACHE)
        command(sys.executable, "-m", "pip", *download, f"{package}=={version}")
    command("tar", "--extract", "--file", archive, "--directory", sandbox.directory)
    return sandbox.directory / f"{package}-{version}"


def check_report(report, exceptions, tolerated=()):
    """Requires that the tests in `exceptions` failed, and no others outside `tolerated`. Returns a summary."""
    tests = list(ElementTree.parse(report).iter("testcase"))
    failed = [test.get("name") for test in tests if test.findall("failure") or test.findall("error")]
    skipped = sum(bool(test.findall("skipped")) for test in tests)
    check(not (names := set(failed) - {*exceptions, *tolerated}), f"unexpected failures: {sorted(names)}")
    check(not (names := set(exceptions) - set(failed)), f"obsolete exceptions: {sorted(names)}")
    # A repeated test has one element per attempt.
    distinct = {(test.get("classname"), test.get("name")) for test in tests}
    passed = len(distinct) - len(failed) - skipped
    return f"{passed} passed, {len(failed)} listed exceptions, {skipped} skipped by the suite"
