# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/machines.sh"
add_machine a 10.0.0.5
add_machine replacement 10.0.0.6
private_directory /run

# The first start creates a key, and other machines need that key and HTTPS.
launch a step 'atoll serve /srv/atoll#1'
grep -F 'https://10.0.0.5:8101/console/' a.out
first_key=$(<machines/a/srv/atoll/first-key)
ca=machines/a/srv/atoll/certs/ca.pem
greeting=10.0.0.5:8101/v1/data/shop/registers/greeting
on a atoll put shop greeting hello
responds 401 --cacert $ca https://$greeting
responds 400 -H "Authorization: Bearer $first_key" http://$greeting
atoll login --endpoint https://10.0.0.5:8101 --ca $ca <<<"$first_key"
prints '^hello$' atoll get shop greeting --endpoint https://10.0.0.5:8101
halt a

# A later start adds a key and buckets.
mkdir /run/secrets
echo chosen-secret >/run/secrets/s3
launch a step 'ATOLL_ACCESS_KEY=admin'
fails '' grep 'Secret key' a.out
head -c 100000 /dev/urandom >photo
for bucket in uploads assets; do ATOLL_KEY=admin.chosen-secret on a atoll object put photo $bucket/; done
curl -fsS --cacert $ca https://10.0.0.5:9101/assets/photo | cmp - photo
responds 403 --cacert $ca https://10.0.0.5:9101/uploads/photo
ATOLL_KEY=$first_key on a atoll key list

# An edited file takes effect only after the reload.
printf '\n[objects]\ndomain = "s3.example.org"\n' >>machines/a/srv/atoll/regions.toml
on a step 'config check'
fails '' grep s3.example.org <(on a step 'config show')
on a step 'config reload'
prints s3.example.org on a step 'config show'
halt a

# The recovery secrets include a backup that only the environment configures.
head -c 32 /dev/urandom >/run/secrets/backup.key
ATOLL_BACKUP__MAIN__TARGET=/mnt/backup ATOLL_BACKUP__MAIN__REGION=main \
  ATOLL_BACKUP__MAIN__KEY_FILE=/run/secrets/backup.key serve a
on a atoll backup create
on a step 'secrets save'
lose a
rm -r /run/secrets

on replacement step 'secrets unpack'
launch replacement step '--node main-1'
on replacement step 'restore --all'
prints '^hello$' on replacement atoll get shop greeting
on replacement atoll object get uploads/photo - | cmp - photo
ATOLL_KEY=admin.chosen-secret on replacement atoll put shop greeting again
curl -fsS --cacert machines/replacement/srv/atoll/certs/ca.pem https://10.0.0.6:9101/assets/photo | cmp - photo
