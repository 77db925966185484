# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
configure us-east:1 eu-west:1 ap-south:1
enable_authentication
start_cluster
export ATOLL_ENDPOINT=http://127.0.0.1:8101
admin=$(create_key admin --role admin)

# s3 KEY STATUS METHOD PATH [OPTION...]: sends an S3 request and checks its status.
s3() { responds "$2" -H "Authorization: Bearer $1" -X "$3" "$ATOLL_ENDPOINT/v1/s3/$4" "${@:5}"; }
version_of() { atoll object stat "$1" | awk '$1 == "x-amz-version-id" { print $2 }'; }

block 'bucket lock backups --enable'
grep -i 'compliance, 30 days' "$OUTPUT"
echo rows | atoll object put - backups/db.dump
year=$(($(date +%Y) + 3))
block 'atoll object lock' "2030=>$year"
grep "$year-01-31" "$OUTPUT"

# Not even a cluster admin can remove the version.
version=$(version_of backups/db.dump)
s3 "$admin" 403 DELETE "backups/db.dump?versionId=$version" -H 'x-amz-bypass-governance-retention: true'
fails 'Object Lock' atoll namespace delete backups --yes --force
fails 'Object Lock' atoll erase namespace backups --yes

atoll placement create west us-east eu-west
atoll bucket create placed --placement west
atoll bucket lock placed --enable
fails 'Object Lock' atoll placement remove-region west eu-west --force --yes

# A tenant can lock versions up to its limit.
ada=$(create_key ada --role admin --tenant acme)
with_key "$ada" atoll bucket create vault
fails 'retention|Object Lock' with_key "$ada" atoll bucket lock vault --enable
block 'max-retention-days'
with_key "$ada" atoll bucket lock vault --enable
echo rows | with_key "$ada" atoll object put - vault/file
fails 'retention' with_key "$ada" atoll object lock vault/file --mode compliance --until "$year-01-31T00:00:00Z"
with_key "$ada" atoll object lock vault/file --mode compliance --until "$(date -ud '20 seconds' +%FT%TZ)"
with_key "$ada" atoll object lock vault/file --legal-hold on
fails 'Object Lock' atoll namespace delete acme/ --yes

# Remove the tenant.
atoll namespace put acme/ --max-retention-days 0
atoll key revoke "${ada%.*}"
own_key=$(create_key operator --role admin --tenant acme)
s3 "$own_key" 204 DELETE 'vault?policy'
with_key "$own_key" atoll object lock vault/file --legal-hold off
eventually s3 "$own_key" 204 DELETE "vault/file?versionId=$(with_key "$own_key" version_of vault/file)"
with_key "$own_key" atoll bucket delete vault
atoll namespace delete acme/ --yes

# After the loss of the home region, the new home enforces the lock and accepts lock changes.
stop_node us-east-1 KILL
ATOLL_ENDPOINT=http://127.0.0.1:8102
atoll namespace put backups --home-region eu-west --force
atoll object lock backups/db.dump --legal-hold off
s3 "$admin" 403 DELETE "backups/db.dump?versionId=$version"
prints rows atoll object get backups/db.dump -
