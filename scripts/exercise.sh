# The load of which scripts/pgo and scripts/bolt, which source it, take their profiles: two regions, one of them with three nodes, take all
# kinds of requests, also over HTTPS with a key. Uses ports from 18700 on.
# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets `program`, which is the client

folder=$(mktemp -d)
regions=''
stop() { [ -z "$regions" ] || { kill "$regions" 2>/dev/null && wait "$regions"; } || true; regions=''; }
trap 'stop; rm -rf "$folder"' EXIT

# try WORDS COMMAND...: when the command fails, says so with these words and ends.
try() {
  local words=$1
  shift
  if ! "$@" >"$folder/step.log" 2>&1; then
    tail -n 10 "$folder"/*.log >&2
    echo "scripts/$(basename "$0"): $words" >&2
    exit 1
  fi
}

# One node and three commit in different ways. All are in one process, so that there is one profile of them. Counting makes it slow, and
# no request should fail for that.
one=127.0.0.1:18701 three=127.0.0.1:18702 s3=127.0.0.1:18705
cat >"$folder/http.toml" <<END
cluster = "profiled"
http = { request_timeout_ms = 60000, drain_ms = 0 }
[[region]]
id = "one"
node = [{ id = "one-1", http = "$one", quic = "$one", s3 = "$s3" }]
[[region]]
id = "three"
node = [
  { id = "three-1", http = "$three", quic = "$three" },
  { id = "three-2", http = "127.0.0.1:18703", quic = "127.0.0.1:18703" },
  { id = "three-3", http = "127.0.0.1:18704", quic = "127.0.0.1:18704" },
]
END
{ cat "$folder/http.toml"; echo '[https]'; } >"$folder/https.toml"
# Commands use them once they are there, which is when the regions speak HTTPS and ask for keys.
certs=$folder/data/certs
export ATOLL_CA=$certs/ca.pem ATOLL_AUTH_KEY=$certs/auth.key

# serves ENDPOINT: waits until the region there does.
serves() {
  local begun=$SECONDS
  until "$program" health region --endpoint "$1"; do
    if ! kill -0 "$regions" 2>/dev/null || [ $((SECONDS - begun)) -gt 120 ]; then return 1; fi
    sleep 0.2
  done
}

# start ATOLL SCHEME: runs the regions, which speak http or https with clients.
start() {
  local address
  "$1" dev --config "$folder/$2.toml" --data "$folder/data" >"$folder/regions.log" 2>&1 &
  regions=$!
  for address in $one $three; do try 'the regions do not serve' serves "$2://$address"; done
}

# load ENDPOINT SECONDS MIX KEYS [OPTION...]: requests of one kind.
load() {
  local endpoint=$1 seconds=$2 mix=$3 keys=$4
  shift 4
  try "requests have failed: $mix at $endpoint" "$program" bench "$mix" --endpoint "$endpoint" --keys "$keys" --connections 16 \
    --warm-up-seconds 0 --seconds "$seconds" "$@"
}

# finish SCHEME: stops the regions in order once they hold the same data. Then the profile is written; BOLT's is kept under this name.
finish() {
  try 'the regions do not come to hold the same data' "$program" digest --config "$folder/$1.toml" --wait 300
  kill "$regions"
  try 'the regions did not stop in order' wait "$regions"
  regions=''
  [ ! -e "$folder/profile" ] || mv "$folder/profile" "$folder/$1.profile"
}

# exercise ATOLL SECONDS: gives the regions so many seconds of each kind of request.
exercise() {
  local address mix key
  seq $(($2 * 1000)) | awk '{ printf "key/%d\t%0256d\n", $1, $1 }' >"$folder/records.tsv"
  start "$1" http
  for address in $one $three; do
    for mix in put get mixed counter set list batch; do load "http://$address" "$2" $mix 100000; done
  done
  # To the leaders, as a client does that knows them.
  try 'records were not loaded' "$program" load "$folder/records.tsv" --namespace loaded --connections 64 \
    --endpoint "http://$three" --endpoint http://127.0.0.1:18703 --endpoint http://127.0.0.1:18704
  try 'no bucket was made' "$program" bucket create objects --endpoint "http://$one" --timeout-ms 60000
  # So few that all are there when they are read.
  load "http://$s3" "$2" put-object 100 --namespace objects --value-bytes 4096 --distribution sequence
  load "http://$s3" "$2" get-object 100 --namespace objects
  finish http

  # A port speaks either HTTP or HTTPS, so the regions start again.
  try 'no certificate was made' "$program" certs https --host "${one%:*}" --dir "$certs"
  try 'no secret of the cluster was made' "$program" key init --dir "$certs"
  start "$1" https
  try 'no key was made' "$program" key create profiled --role writer --endpoint "https://$one" --timeout-ms 60000
  key=$(awk '$1 == "key" { print $2 }' "$folder/step.log")
  for mix in put get; do ATOLL_KEY=$key load "https://$one" "$2" $mix 100000; done
  finish https

  # By the program as it was linked, which also sees a digest that the other one gets wrong each time.
  try 'the data are wrong' "$program" verify --data "$folder/data/one-1"
  rm -r "$folder/data"
}
