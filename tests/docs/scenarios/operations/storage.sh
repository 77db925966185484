# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:4
mkdir /mnt/nvme1 /mnt/hdd1
set_option us-east-1 'disks = [{ path = "/mnt/nvme1" }]'
pack_quickly
start_cluster
write_data photos
eventually prints '^hot +2.38 MiB +4.7. MiB +2.00' atoll storage status
prints 'Erasure coding +2\+2' step 'storage status'
prints packs/repairer atoll worker list

# Add a disk, and remove the first disk.
set_option us-east-1 'disks = [{ path = "/mnt/nvme1" }, { path = "/mnt/hdd1" }]'
atoll config reload
set_option us-east-1 'disks = [{ path = "/mnt/hdd1" }]'
fails /mnt/nvme1 atoll config reload
set_option us-east-1 'disks = [{ path = "/mnt/nvme1", drain = true }, { path = "/mnt/hdd1" }]'
atoll config reload
eventually prints '/mnt/nvme1 +hot +drained' atoll storage status
atoll node check destroy us-east-1:/mnt/nvme1
set_option us-east-1 'disks = [{ path = "/mnt/hdd1" }]'
atoll config reload
rm -r /mnt/nvme1
has_data photos

# Replace a failed disk that is not a dedicated volume. Its shards are rebuilt.
rm -r /mnt/hdd1/*
has_data photos
eventually fails '/mnt/hdd1 +hot +failed' atoll storage status
prints 'us-east-1 is degraded: an object disk has failed' atoll status
# The path comes from the region's report, for which the nodes poll each other every two seconds.
eventually prints /mnt/hdd1 atoll status
block 'storage adopt'
eventually prints '/mnt/hdd1 +hot +healthy' atoll storage status
eventually prints 'survives 2 more node failures' atoll status
[ "$(du -sk /mnt/hdd1 | cut -f1)" -gt 1000 ]
has_data photos
atoll verify
