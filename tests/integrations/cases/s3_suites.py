"""Runs the unmodified test suites of s3fs, s3cmd and s3transfer, the transfer library of boto3."""

import importlib.metadata
import os
import re
import secrets
import subprocess
import sys
from pathlib import Path

from cases.s3_defaults import Account, create_key, require_keys
from cluster import Failed, Skipped, command
from harness import case, check
from suites import CACHE, check_report, unpack_source

# Tests that must fail, with the reason.
S3FS_EXCEPTIONS = {
    "test_append": "Atoll stores and reports REDUCED_REDUNDANCY as STANDARD",
    "test_rm": "expects a quiet DeleteObjects to list the deleted keys, unlike Amazon S3",
    "test_xattr": "expects a copy to keep the ACL of its source, unlike Amazon S3",
} | dict.fromkeys(
    (
        "test_bucket_versioning",
        "test_makedirs",
        "test_makedirs_existing_bucket",
        "test_makedirs_pure_bucket_error_on_exist",
        "test_makedirs_pure_bucket_exist_ok",
        "test_mkdir",
        "test_mkdir_bucket_and_key_1",
        "test_mkdir_bucket_and_key_2",
        "test_mkdir_client_region_name",
        "test_mkdir_existing_bucket",
        "test_mkdir_region_name",
        "test_rmdir",
    ),
    "the bucket name has an underscore, which Amazon S3 also rejects",
)
S3TRANSFER_EXCEPTIONS = {}
# Tests that are excluded by number, because the suite stops at its first failure.
S3CMD_EXCEPTIONS = {
    **dict.fromkeys((54, 58, 86), "compares a header name case-sensitively; Atoll uses lowercase"),
    **dict.fromkeys((110, 111, 113, 114), "Requester Pays is not supported"),
}


def start(sandbox):
    """Starts a node with the ACLs, encryption and domain that the suites use. Returns an admin."""

    def prepare(cluster):
        require_keys(cluster)
        cluster.objects += ', acls = true, domain = "localhost"'
        (cluster.certificates / "root.key").write_text(secrets.token_hex(32))

    cluster = sandbox.cluster("suite", '\n[encryption]\nkey_file = "root.key"\n', partitions=2, prepare=prepare)
    return Account(cluster.nodes[0], create_key(cluster, "admin"))


def run(sandbox, account, source, *arguments):
    """Runs Python in the directory `source`. Returns the exit status and the output."""
    environment = os.environ | {
        "AWS_ENDPOINT_URL": account.url,
        "AWS_ACCESS_KEY_ID": account.id,
        "AWS_SECRET_ACCESS_KEY": account.secret,
        "AWS_EC2_METADATA_DISABLED": "true",
        "HOME": str(sandbox.directory),
        "LC_ALL": "C.UTF-8",
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(Path(__file__).resolve().parents[1] / "support"),
        "TAR_OPTIONS": "--no-same-owner",
    }
    # Some tests expect that file permissions apply.
    wrapper = () if os.geteuid() else ("setpriv", "--bounding-set=-dac_override,-dac_read_search")
    log = sandbox.directory / "suite.log"
    with open(log, "w") as output:
        options = {"cwd": source, "env": environment, "stdout": output, "stderr": subprocess.STDOUT}
        status = sandbox.spawn(*wrapper, sys.executable, *arguments, **options).wait()
    return status, log.read_text(errors="replace")


def run_pytest(sandbox, package, exceptions, *arguments):
    """Runs tests from the source distribution of an installed package."""
    source = unpack_source(sandbox, package)
    report = sandbox.directory / "report.xml"
    pytest = ("-m", "pytest", "--timeout=600", "--tb=short", "-rs", f"--junitxml={report}", *arguments)
    status, output = run(sandbox, start(sandbox), source, *pytest)
    check(status in (0, 1), f"pytest did not finish:\n{output[-2000:]}")
    return check_report(report, exceptions)


@case
def s3fs_suite(sandbox):
    return run_pytest(sandbox, "s3fs", S3FS_EXCEPTIONS, "-p", "moto", "s3fs/tests")


@case
def s3transfer_suite(sandbox):
    return run_pytest(sandbox, "s3transfer", S3TRANSFER_EXCEPTIONS, "tests/integration")


@case
def s3cmd_suite(sandbox):
    tag = f"v{importlib.metadata.version('s3cmd')}"
    repository, source = CACHE / f"s3cmd-{tag}", sandbox.directory / "s3cmd"
    if not repository.exists():
        try:
            command("git", "clone", "--depth=1", f"--branch={tag}", "https://github.com/s3tools/s3cmd", repository)
        except Failed:
            raise Skipped(f"cannot clone s3cmd: put a checkout of {tag} in {repository}") from None
    command("git", "clone", f"--branch={tag}", repository, source)
    account = start(sandbox)
    host = account.url.replace("http://127.0.0.1", "localhost")
    endpoint = f"host_base = {host}\nhost_bucket = %(bucket)s.{host}\nuse_https = False\n"
    # The suite expects virtual-hosted URLs, but not all resolvers support *.localhost.
    endpoint += f"proxy_host = 127.0.0.1\nproxy_port = {account.node.port + 1}\n"
    sandbox.file(".s3cfg", f"[default]\n{endpoint}access_key = {account.id}\nsecret_key = {account.secret}\n")
    excluded = [f"-{number}" for number in S3CMD_EXCEPTIONS]
    status, output = run(sandbox, account, source, "run-tests.py", "--server-profile", "aws", *excluded)
    check(status == 0, f"a test failed:\n{output[-2000:]}")
    outcomes = re.findall(r"1m(OK|SKIP)", output)
    skipped = outcomes.count("SKIP") - len(excluded)
    return f"{outcomes.count('OK')} passed, {len(excluded)} listed exceptions, {skipped} skipped by the suite"
