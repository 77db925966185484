"""Runs the cases described in `scripts/test-integrations --help`."""

import argparse
import sys

import backups
import console
from clients import clients
from feed import feed
from notifications import notifications
from runner import run_all
from search import search
from shop import shop
from sso import sso

CASES = {
    "point-in-time": backups.point_in_time,
    "live-restore": backups.live_restore,
    "crashes": backups.crashes,
    "faults": backups.faults,
    "feed": feed,
    "notifications": notifications,
    "console-demo": console.demo,
    "console-pages": console.pages,
    "console-security": console.security,
    "console-nodes": console.nodes,
    "sso": sso,
    "clients": clients,
    "search": search,
    "shop": shop,
}

# Exit status that scripts/lib.sh reports as a skipped step.
SKIPPED = 75

parser = argparse.ArgumentParser(prog="scripts/test-integrations")
parser.add_argument("--atoll", required=True)
parser.add_argument("--outage", type=int, required=True)
parser.add_argument("cases", choices=CASES, nargs="+")
options = parser.parse_args()
outcomes = run_all(CASES, options.cases, options)
sys.exit(1 if "FAILED" in outcomes else SKIPPED if "skipped" in outcomes else 0)
