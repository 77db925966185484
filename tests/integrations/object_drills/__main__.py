"""Runs the drills described in `scripts/ci/drill-objects --help` and prints one result line each."""

import argparse
import sys

import clients
import faults
from runner import run_all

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


def main():
    parser = argparse.ArgumentParser(prog="scripts/ci/drill-objects")
    parser.add_argument("--atoll", required=True)
    parser.add_argument("--nodes", type=int, choices=(1, 3), required=True)
    parser.add_argument("--kills", type=int, required=True)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--gigabytes", type=float, required=True)
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("parts", choices=DRILLS, nargs="+")
    options = parser.parse_args()
    sys.exit("FAILED" in run_all(DRILLS, options.parts, options))


main()
