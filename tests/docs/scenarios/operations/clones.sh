# Programs: mc minio
# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
. "$PROJECT/tests/docs/scenarios/support/minio.sh"
start_minio store http://127.0.0.1:9000
mc mb store/production store/staging
echo minioadmin:minioadmin >credentials
openssl rand -hex 32 >cold.key
configure us-east:1
cat >>regions.toml <<END

[region.cold]
target = "s3://production/atoll"
key_file = "$PWD/cold.key"
s3_endpoint = "http://127.0.0.1:9000"
s3_credentials_file = "$PWD/credentials"

[[backup]]
name = "main"
region = "us-east"
target = "/srv/backup"
END
pack_quickly
start_cluster
write_data photos
atoll object put photos.object photos/object --storage-class GLACIER_IR
eventually prints '^cold +2' atoll storage status
atoll backup create

# A copy of the data directory does not own the targets until it claims them.
stop_node us-east-1
mv data original
cp -a original data
start_cluster
has_data photos
fails 'does not own' atoll backup create
fails force atoll backup claim main
fails force atoll storage claim
block 'backup claim'
write_data later
atoll backup create
atoll backup verify
atoll storage status

# A clone gets its own addresses and its own cold store. Its erasure does not reach production.
stop_node us-east-1
mkdir clone
cp -a data certs clone
sed 's/:\([789]\)101/:\1501/; s/^region = "us-east"/read_only = true/; s|//production|//staging|' \
  regions.toml >clone/regions.toml
mc mirror store/production store/staging
start_cluster
(
  cd clone
  start_cluster
  on us-east-1 atoll consumer delete backup/main
  on us-east-1 atoll storage claim --force
  on us-east-1 atoll object get photos/object - | cmp - ../photos.object
  on us-east-1 atoll erase namespace photos --yes
  stop_node us-east-1
)
has_data photos later
atoll storage rebuild
atoll backup create
