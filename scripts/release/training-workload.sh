# Training workload, sourced by scripts/release/pgo and scripts/release/bolt. Sends every type of
# request to a one-node region and a three-node region, including authenticated HTTPS requests. Uses
# ports from 18700 up.
# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets `binary`, which is used as the client

work_dir=$(mktemp -d)
regions=''
stop() { [ -z "$regions" ] || { kill "$regions" 2>/dev/null && wait "$regions"; } || true; regions=''; }
trap 'stop; rm -rf "$work_dir"' EXIT

# try MESSAGE COMMAND...: runs the command. On failure, prints recent logs and MESSAGE, then exits.
try() {
  local message=$1
  shift
  if ! "$@" >"$work_dir/step.log" 2>&1; then
    tail -n 10 "$work_dir"/*.log >&2
    echo "$script_name: $message" >&2
    exit 1
  fi
}

# One-node and three-node regions use different commit paths. All nodes run in one process to
# produce a single profile. The long request timeout allows for instrumentation overhead.
one=127.0.0.1:18701 three=127.0.0.1:18702 s3=127.0.0.1:18705
cat >"$work_dir/http.toml" <<END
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
{ cat "$work_dir/http.toml"; echo '[https]'; } >"$work_dir/https.toml"
# Commands use these files once they exist, in the authenticated HTTPS phase.
certs=$work_dir/data/certs
export ATOLL_CA=$certs/ca.pem ATOLL_AUTH_KEY=$certs/auth.key

# wait_until_serving ENDPOINT: waits up to two minutes for the region to become healthy.
wait_until_serving() {
  local started=$SECONDS
  until "$binary" health region --endpoint "$1"; do
    if ! kill -0 "$regions" 2>/dev/null || [ $((SECONDS - started)) -gt 120 ]; then return 1; fi
    sleep 0.2
  done
}

# start ATOLL SCHEME: starts the regions. SCHEME is http or https.
start() {
  local address
  "$1" dev --config "$work_dir/$2.toml" --data "$work_dir/data" >"$work_dir/regions.log" 2>&1 &
  regions=$!
  for address in $one $three; do try 'the regions did not become healthy' wait_until_serving "$2://$address"; done
}

# load ENDPOINT SECONDS MIX KEYS [OPTION...]: runs one benchmark workload.
load() {
  local endpoint=$1 seconds=$2 mix=$3 keys=$4
  shift 4
  try "requests failed: $mix at $endpoint" "$binary" bench "$mix" --endpoint "$endpoint" --keys "$keys" --connections 16 \
    --warm-up-seconds 0 --seconds "$seconds" "$@"
}

# finish SCHEME: waits for convergence and shuts down gracefully, which writes the profile. A BOLT
# profile is saved as SCHEME.profile.
finish() {
  try 'the regions did not converge' "$binary" digest --config "$work_dir/$1.toml" --wait 300
  kill "$regions"
  try 'the regions did not shut down cleanly' wait "$regions"
  regions=''
  [ ! -e "$work_dir/profile" ] || mv "$work_dir/profile" "$work_dir/$1.profile"
}

# exercise ATOLL SECONDS: runs each workload for SECONDS.
exercise() {
  local address mix key
  seq $(($2 * 1000)) | awk '{ printf "key/%d\t%0256d\n", $1, $1 }' >"$work_dir/records.tsv"
  start "$1" http
  for address in $one $three; do
    for mix in put get mixed counter set list batch; do load "http://$address" "$2" $mix 100000; done
  done
  # Pass every node, so that the client sends writes directly to the partition leaders.
  try 'cannot load the records' "$binary" load "$work_dir/records.tsv" --namespace loaded --connections 64 \
    --endpoint "http://$three" --endpoint http://127.0.0.1:18703 --endpoint http://127.0.0.1:18704
  try 'cannot create the bucket' "$binary" bucket create objects --endpoint "http://$one" --timeout-ms 60000
  # Use few keys, so that every object exists before the reads start.
  load "http://$s3" "$2" put-object 100 --namespace objects --value-bytes 4096 --distribution sequence
  load "http://$s3" "$2" get-object 100 --namespace objects
  finish http

  # A port serves either HTTP or HTTPS, so switching requires a restart.
  try 'cannot create the HTTPS certificate' "$binary" certs https --host "${one%:*}" --dir "$certs"
  try 'cannot create auth.key' "$binary" key init --dir "$certs"
  start "$1" https
  try 'cannot create an access key' "$binary" key create profiled --role writer --endpoint "https://$one" --timeout-ms 60000
  key=$(awk '$1 == "key" { print $2 }' "$work_dir/step.log")
  for mix in put get; do ATOLL_KEY=$key load "https://$one" "$2" $mix 100000; done
  finish https

  # Verify with the original binary, to catch digests that a rewritten binary consistently
  # miscomputes.
  try 'data verification failed' "$binary" verify --data "$work_dir/data/one-1"
  rm -r "$work_dir/data"
}
