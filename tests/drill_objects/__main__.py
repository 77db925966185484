"""Runs the parts of scripts/drill-objects, whose help says what they are, and prints a line for each."""

import argparse
import os
import signal
import sys
import time
import traceback

import clients
import faults
from cluster import Failed, Skipped

PARTS = {
    "kills": faults.kills,
    "garbage": faults.garbage,
    "cut": faults.cut,
    "locks": faults.locks,
    "rclone": clients.rclone,
    "restic": clients.restic,
    "duckdb": clients.duckdb,
    "delta": clients.delta,
}

# What somebody has set for other stores and clusters.
FOREIGN = ("ATOLL_", "AWS_", "OTEL_", "RCLONE_", "RESTIC_", "RUST_LOG")


def prepare_environment():
    for name in [name for name in os.environ if name.startswith(FOREIGN)]:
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
    """Whether the part has not failed."""
    started = time.monotonic()
    try:
        outcome, text = "ok", PARTS[name](options)
    except Skipped as why:
        outcome, text = "skipped", why
    except Failed as why:
        outcome, text = "FAILED", why
    except Exception as error:  # Whatever a client or library says: the other parts can still run.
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
    parser.add_argument("parts", choices=PARTS, nargs="+")
    options = parser.parse_args()
    prepare_environment()
    # As an exception, so that the nodes are ended on the way out.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        passed = [run(name, options) for name in options.parts]
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    sys.exit(not all(passed))


main()
