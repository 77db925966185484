# Programs: aws mc minio
# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
. "$PROJECT/tests/docs/scenarios/support/minio.sh"
private_changes /etc
mkdir -p /etc/atoll
configure us-east:1
printf '\n[objects]\nlifecycle_day_ms = 1000\nlifecycle_interval_ms = 1000\n' >>regions.toml
pack_quickly
enable_authentication
start_cluster
configure_aws "$(create_key operator --role admin)"
atoll bucket create photos
head -c 1000000 /dev/urandom >report.pdf
head -c 1000000 /dev/urandom >2026.tar
class_of() { aws s3api head-object --bucket photos --key "$1" --query StorageClass --output text; }

# Set the class directly, and with a lifecycle rule.
step 's3 cp report.pdf'
prints STANDARD_IA class_of report.pdf
step 'object put report.pdf'
prints GLACIER_IR class_of report.pdf
atoll object put 2026.tar photos/logs/
block 'put-bucket-lifecycle-configuration' '30,=>1,' '90,=>2,'
eventually prints '^GLACIER$' class_of logs/2026.tar

# Restores last for days of the normal length.
sed -i '/^lifecycle_day_ms/d' regions.toml
atoll config reload
fails InvalidObjectState aws s3api get-object --bucket photos --key logs/2026.tar restored.tar
step 'restore-object'
atoll object get photos/logs/2026.tar - | cmp - 2026.tar
step 'object restore'

# Configure a cold store.
start_minio store http://127.0.0.1:9000
mc mb store/example-cold
echo minioadmin:minioadmin >/etc/atoll/cold-credentials
block 'openssl rand'
cp regions.toml without-cold.toml
listing '[region.cold]' | sed -n '/^\[region.cold/,$ { s|https://minio.example.org|http://127.0.0.1:9000|; p }' >>regions.toml
atoll config reload
eventually prints '^cold +[1-9]' atoll storage status
prints atoll/manual/us-east/ mc find store/example-cold
atoll object get photos/report.pdf - | cmp - report.pdf

# Remove the store. The restart empties the cache.
echo 'drain = true' >>regions.toml
atoll config reload
eventually prints '^cold +0 B +0 B' atoll storage status
cp without-cold.toml regions.toml
atoll config reload
stop_minio
stop_node us-east-1
start_cluster
atoll object get photos/report.pdf - | cmp - report.pdf
atoll object get photos/logs/2026.tar - | cmp - 2026.tar
