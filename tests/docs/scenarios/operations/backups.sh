# Programs: mc minio
# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
. "$PROJECT/tests/docs/scenarios/support/minio.sh"
private_changes /etc
mkdir -p /etc/atoll
start_minio store http://127.0.0.1:9000
mc mb store/example-backups
configure us-east:1
start_cluster
write_data shop
atoll bucket create photos
atoll object put shop.object photos/2026/cat.jpg
atoll object put shop.object photos/2025/dog.jpg

# Configure a backup.
openssl rand -hex 32 >/etc/atoll/backup.key
echo minioadmin:minioadmin >/etc/atoll/backup-credentials
cp regions.toml without-backup.toml
listing '[[backup]]' >>regions.toml
echo 's3_endpoint = "http://127.0.0.1:9000"' >>regions.toml
atoll config reload
atoll backup create
prints restorable atoll backup list
before=$(date -u +%FT%T.%6NZ)

# Restore into the live cluster.
atoll object delete photos/2026/cat.jpg
step '--bucket photos' "2027-01-31T12:00:00Z=>$before --yes"
atoll object get photos-copy/2026/cat.jpg - | cmp - shop.object
fails . atoll object stat photos-copy/2025/dog.jpg
prints 'nothing was changed' step '--namespace shop' '10m=>1s'

# A verification finds a deleted batch, and the writer repairs the backup.
atoll backup verify
mc rm "$(mc find store/example-backups --larger 1MB | head -1)"
fails . atoll backup verify --config regions.toml
atoll backup create --snapshot
atoll backup restore --namespace shop --into shop-copy --yes
atoll object get shop-copy/object - | cmp - shop.object
atoll backup prune
atoll backup claim main --force
atoll backup prune --repack

# Cancel a job while the target is unavailable.
job=$(atoll backup create --no-wait --json | jq -r .id)
atoll backup jobs "$job"
kill -STOP "$minio_pid"
job=$(atoll backup verify --no-wait --json | jq -r .id)
atoll backup cancel "$job"
kill -CONT "$minio_pid"
eventually prints "$job.*canceled" atoll backup jobs
atoll worker list --errors

# A placement needs its own backup.
atoll placement create us us-east
write_data placed --placement us
prints 'placement us' atoll backup list
printf '\n[[backup]]\nname = "us"\nplacement = "us"\nregion = "us-east"\ntarget = "/srv/backup"\n' >>regions.toml
atoll config reload
atoll backup create us
placed_at=$(date -u +%FT%T.%6NZ)
prints create atoll backup jobs --placement us
atoll object delete placed/object
atoll backup restore us --bucket placed --at "$placed_at" --yes
has_data placed

# Remove the backups.
cp without-backup.toml regions.toml
atoll config reload
prints backup/main atoll consumer list
atoll consumer delete backup/main
fails '' grep backup/main <(atoll consumer list)
