"""Runs the drills described in `scripts/drill-objects --help` and prints one result line each."""

import argparse
import os
import signal
import sys
import time
import traceback

import clients
import faults
from cluster import Failed, Skipped

DRILLS = {
    "kills": faults.kills,
    "garbage": faults.garbage,
    "cut": faults.cut,
    "locks": faults.locks,
    "rclone": clients.rclone,
    "restic": clients.restic,
    "duckdb": clients.duckdb,
    "delta": clients.delta,
}

# Inherited variables with these prefixes could point clients at another store or cluster.
CLEARED_ENV_PREFIXES = ("ATOLL_", "AWS_", "OTEL_", "RCLONE_", "RESTIC_", "RUST_LOG")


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


def run(name, options):
    """Runs one drill. Returns True if it passed or was skipped."""
    started = time.monotonic()
    try:
        outcome, text = "ok", DRILLS[name](options)
    except Skipped as reason:
        outcome, text = "skipped", reason
    except Failed as reason:
        outcome, text = "FAILED", reason
    except Exception as error:  # A client error must not stop the remaining drills.
        traceback.print_exc()
        outcome, text = "FAILED", f"{type(error).__name__}: {error}"
    print(f"{outcome:<7} {name:<7} {text} ({time.monotonic() - started:.0f} s)", flush=True)
    return outcome != "FAILED"


def main():
    parser = argparse.ArgumentParser(prog="scripts/drill-objects")
    parser.add_argument("--atoll", required=True)
    parser.add_argument("--nodes", type=int, choices=(1, 3), required=True)
    parser.add_argument("--kills", type=int, required=True)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--gigabytes", type=float, required=True)
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("parts", choices=DRILLS, nargs="+")
    options = parser.parse_args()
    prepare_environment()
    # Convert SIGTERM to an exception so that cleanup handlers stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        passed = [run(name, options) for name in options.parts]
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    sys.exit(not all(passed))


main()
