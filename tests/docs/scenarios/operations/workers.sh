# shellcheck shell=bash
configure us-east:2
mkdir /mnt/backup
printf '\n[[backup]]\nname = "main"\nregion = "us-east"\ntarget = "/mnt/backup"\ninterval_ms = 1000\n' >>regions.toml
start_cluster
atoll put shop greeting hello
atoll backup create

prints 'us-east-2.*workers' step 'All workers'
prints 'maintenance/scrubber' atoll worker list maintenance
[ "$(step 'raft/group --all' | grep -c '^ *raft/group')" -gt "$(atoll worker list raft/group | grep -c '^ *raft/group')" ]

# An unwritable backup degrades the region. The error remains visible after the recovery.
mount --bind /mnt/backup /mnt/backup
mount -o remount,bind,ro /mnt/backup
atoll put shop greeting again
eventually prints 'Read-only file system' step 'list --errors'
eventually prints degraded curl -fsS http://127.0.0.1:8101/health/region
mount -o remount,bind,rw /mnt/backup
eventually prints '"healthy"' curl -fsS http://127.0.0.1:8101/health/region
prints 'Read-only file system' step 'list --errors'

stop_node us-east-2
fails '8201 +unreachable' step 'All workers'
