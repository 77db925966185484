"""Runs the cases described in `scripts/ci/test-integrations --help`."""

import argparse
import sys
import tempfile

from cases import applications
from cases import backups
from cases import certificates
from cases import console
from cases import encryption
from cases import framework_suites
from cases import migration
from cases import placement
from cases import proxies
from cases import s3_suites
from cases import storage
from cases import typescript
from cases.access_logs import access_logs
from cases.adapters import adapters
from cases.clients import clients
from cases.console_objects import console_objects
from cases.dns_routing import dns
from cases.feed import feed
from cases.first_start import first_start
from cases.handlers import handlers
from cases.hubs import hubs
from cases.import_semantics import import_semantics
from cases.joining import console_invites, join, join_faults, join_features, join_mistakes
from cases.migration_iam import migration_iam
from cases.notifications import notifications
from cases.object_lock import locked_backups, object_lock
from cases.recovery import recovery
from cases.s3_defaults import s3_defaults
from cases.s3_events import s3_events
from cases.search import search
from cases.placement_operations import placement_operations
from cases.secondaries import secondaries
from cases.shop import shop, shop_sessions
from cases.soak import soak
from cases.sse import sse
from cases.sso import sso
from cases.tickets import tickets
from cases.upgrade import upgrade
from cases.websites import websites
from runner import run_all

CASES = {
    "first-start": first_start,
    "certificate-renewal": certificates.renewal,
    "certificate-rotation": certificates.rotation,
    "certificate-faults": certificates.faults,
    "point-in-time": backups.point_in_time,
    "recovery": recovery,
    "live-restore": backups.live_restore,
    "crashes": backups.crashes,
    "faults": backups.faults,
    "encryption": encryption.encryption,
    "encryption-vault": encryption.vault,
    "feed": feed,
    "notifications": notifications,
    "access-logs": access_logs,
    "console-demo": console.demo,
    "console-pages": console.pages,
    "console-objects": console_objects,
    "console-security": console.security,
    "console-nodes": console.nodes,
    "console-routing": console.routing,
    "console-placements": console.placements,
    "websites": websites,
    "nginx": proxies.nginx,
    "caddy": proxies.caddy,
    "sso": sso,
    "sse": sse,
    "clients": clients,
    "clients-node": typescript.node,
    "clients-browser": typescript.browser,
    "adapters": adapters,
    "django-suite": framework_suites.django_suite,
    "limits-suite": framework_suites.limits_suite,
    "s3-defaults": s3_defaults,
    "s3-events": s3_events,
    "s3fs-suite": s3_suites.s3fs_suite,
    "s3cmd-suite": s3_suites.s3cmd_suite,
    "s3transfer-suite": s3_suites.s3transfer_suite,
    "search": search,
    "dns": dns,
    "hubs": hubs,
    "join": join,
    "join-faults": join_faults,
    "join-features": join_features,
    "join-mistakes": join_mistakes,
    "console-invites": console_invites,
    "migration": migration.single_node,
    "migration-regions": migration.regions,
    "migration-faults": migration.faults,
    "migration-iam": migration_iam,
    "migration-semantics": import_semantics,
    "migration-speed": migration.speed,
    "tickets": tickets,
    "upgrade": upgrade,
    "shop": shop,
    "shop-sessions": shop_sessions,
    "soak": soak,
    "object-lock": object_lock,
    "locked-backups": locked_backups,
    "opentofu-loss": applications.opentofu_loss,
    "opentofu-pause": applications.opentofu_pause,
    "opentofu-cuts": applications.opentofu_cuts,
    "iceberg": applications.iceberg,
    "delta": applications.delta,
    "restic": applications.restic,
    "rclone": applications.rclone,
    "round-trips": applications.round_trips,
    "handlers": handlers,
    "disks": storage.disks,
    "erasure-coding": storage.erasure_coding,
    "tiers": storage.tiers,
    "storage-crashes": storage.storage_crashes,
    "storage-features": storage.storage_features,
    "placement-operations": placement_operations,
    "secondaries": secondaries,
    "placement": placement.placement,
    "placement-membership": placement.membership,
    "placement-redirect": placement.redirect,
    "placement-nodes": placement.nodes,
    "placement-hubs": placement.hubs,
}

# Exit status that scripts/lib/common.sh reports as a skipped step.
SKIPPED = 75

parser = argparse.ArgumentParser(prog="scripts/ci/test-integrations")
parser.add_argument("--atoll", required=True)
parser.add_argument("--previous")
parser.add_argument("--outage", type=int, required=True)
parser.add_argument("--duration", type=int, default=3600)
parser.add_argument("--rate", type=float)
parser.add_argument("--samples", default=f"{tempfile.gettempdir()}/atoll-soak.csv")
parser.add_argument("cases", choices=CASES, nargs="+")
options = parser.parse_args()
outcomes = run_all(CASES, options.cases, options)
sys.exit(1 if "FAILED" in outcomes else SKIPPED if "skipped" in outcomes else 0)
