# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
configure us-east:1
enable_authentication
start_cluster

# Names are relative to the tenant, and only cluster admins change its limits.
block '--tenant acme'
ada=$(printed_key "$OUTPUT")
with_key "$ada" atoll put shop greeting hello
prints hello atoll get acme/shop greeting
fails 'no register' atoll get shop greeting
prints 'quota_bytes +1099511627776' with_key "$ada" atoll namespace get /
fails 'cluster' with_key "$ada" atoll namespace put / --quota-bytes 2TiB

block 'namespace put logs'
grep '^logs .* 1 000 000 records, 10 737 418 240 bytes' "$OUTPUT"
atoll namespace put logs --quota-records 1
atoll put logs first entry
fails quota atoll put logs second entry
atoll namespace put logs --quota-records none
atoll put logs second entry

# Prints the statuses of 50 consecutive requests.
flood() {
  curl -s -o /dev/null -w '%{http_code}\n' -H "Authorization: Bearer $web" \
    'http://127.0.0.1:8101/v1/data/logs/registers/first#[1-50]' | sort -u
}
web=$(step 'key create web' | printed_key)
prints '500/s, 1000' atoll key list
step '--rate 100#2' "ID=>${web%.*}"
prints '100/s, 100 ' atoll key list
atoll key limit "${web%.*}" --rate 1
prints 429 flood
step '--none' "ID=>${web%.*}"
[ "$(flood)" = 200 ]
