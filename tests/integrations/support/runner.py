"""Runs drills or integration tests, and prints one result line each."""

import os
import signal
import sys
import time
import traceback

from cluster import Failed, Skipped

# Inherited variables with these prefixes could point clients at another store or cluster.
CLEARED_ENV_PREFIXES = ("ATOLL_", "AWS_", "OTEL_", "RCLONE_", "RESTIC_", "RUST_LOG", "TF_")


def prepare_environment():
    for name in [name for name in os.environ if name.startswith(CLEARED_ENV_PREFIXES)]:
        del os.environ[name]
    os.environ.update(
        AWS_ACCESS_KEY_ID="anonymous",
        AWS_SECRET_ACCESS_KEY="anonymous",
        AWS_DEFAULT_REGION="us-east-1",
        AWS_CONFIG_FILE=os.devnull,
        AWS_SHARED_CREDENTIALS_FILE=os.devnull,
        NO_COLOR="1",
        NO_PROXY="127.0.0.1",
        no_proxy="127.0.0.1",
    )


def run(name, case, options):
    """Runs one case. Returns `ok`, `skipped` or `FAILED`."""
    started = time.monotonic()
    try:
        outcome, text = "ok", case(options)
    except Skipped as reason:
        outcome, text = "skipped", reason
    except Failed as reason:
        outcome, text = "FAILED", reason
    except Exception as error:  # A client error must not stop the remaining cases.
        traceback.print_exc()
        outcome, text = "FAILED", f"{type(error).__name__}: {error}"
    print(f"{outcome:<7} {name:<7} {text} ({time.monotonic() - started:.0f} s)", flush=True)
    return outcome


def run_all(cases, names, options):
    """Runs the named cases and returns their outcomes."""
    prepare_environment()
    # Convert SIGTERM to an exception so that cleanup handlers stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        return [run(name, cases[name], options) for name in names]
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
