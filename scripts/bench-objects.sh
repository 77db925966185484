# The `objects` (S3) suite of scripts/bench. Sourced after bench.sh.
# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets the sizes, work_dir and the binary

one_s3=http://127.0.0.1:18631
two_s3=http://127.0.0.1:18632
files=http://127.0.0.1:18623
garage=http://127.0.0.1:18624
mib=1048576

# create_bucket URL...: creates the bucket on the first node and waits until the other nodes have
# it.
create_bucket() {
  local node started=$SECONDS
  for node in "$@"; do
    # The request is rejected until the regions have connected.
    until "$atoll" bucket create bench --endpoint "$node" 2>"$work_dir/bucket.log"; do
      [ $((SECONDS - started)) -lt 60 ] || { echo "cannot create the bucket at $node: $(cat "$work_dir/bucket.log")"; exit 1; }
      sleep 0.1
    done
  done
}

# Replaces any running servers with a single-node region that has an empty bucket.
start_empty() {
  stop
  rm -rf "$work_dir/one" "$work_dir/certs"
  start_one
  create_bucket "$one"
}

# upload URL COUNT BYTES [OPTION...]: uploads COUNT objects. The seed determines their contents.
upload() {
  local url=$1 count=$2 bytes=$3
  shift 3
  warm_up=0 bench put-object --endpoint "$url" --distribution sequence --keys "$count" --requests "$count" --value-bytes "$bytes" \
    --seconds 7200 "$@"
}

# start_files NGINX: starts nginx with 100 static files, named like the benchmark objects.
start_files() {
  local number
  mkdir -p "$work_dir/files/bench" "$work_dir/files/health"
  touch "$work_dir/files/health/ready" # for wait_for
  for number in $(seq -f '%010.0f' 0 99); do head -c "$mib" /dev/urandom >"$work_dir/files/bench/key-$number"; done
  cat >"$work_dir/nginx.conf" <<CONF
user root;
daemon off;
worker_processes auto;
pid $work_dir/nginx.pid;
error_log stderr;
events {}
http {
  access_log off;
  sendfile on;
  keepalive_requests 1000000000;
  client_body_temp_path $work_dir/nginx-body;
  proxy_temp_path $work_dir/nginx-proxy;
  fastcgi_temp_path $work_dir/nginx-fastcgi;
  uwsgi_temp_path $work_dir/nginx-uwsgi;
  scgi_temp_path $work_dir/nginx-scgi;
  server {
    listen ${files#http://};
    root $work_dir/files;
  }
}
CONF
  "$1" -p "$work_dir" -c "$work_dir/nginx.conf" 2>"$work_dir/nginx.log" &
  pids+=($!)
  wait_for "$files"
}

# record_rate NAME ARGUMENT...: runs a workload and appends its throughput to NAME.rates.
record_rate() {
  local name=$1
  shift
  bench "$@" --seconds "$seconds" | field rate_per_second >>"$work_dir/$name.rates"
}

# Starts one Garage node with its defaults (LMDB, no fsync) and an empty bucket. Sets `garage_key`.
start_garage() {
  local id=GK000000000000000000000001 secret started=$SECONDS
  local -x GARAGE_CONFIG_FILE=$work_dir/garage.toml RUST_LOG=warn
  secret=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
  cat >"$GARAGE_CONFIG_FILE" <<CONF
metadata_dir = "$work_dir/garage/meta"
data_dir = "$work_dir/garage/data"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:18625"
rpc_public_addr = "127.0.0.1:18625"
rpc_secret = "$secret"
s3_api = { s3_region = "us-east-1", api_bind_addr = "${garage#http://}" }
CONF
  garage server 2>"$work_dir/garage.log" &
  pids+=($!)
  until garage status >/dev/null 2>&1; do
    [ $((SECONDS - started)) -lt 60 ] || { echo 'Garage did not start'; tail -n 5 "$work_dir/garage.log"; exit 1; }
    sleep 0.1
  done
  {
    garage layout assign --zone one --capacity 100G "$(garage node id --quiet | cut -d @ -f 1)"
    garage layout apply --version 1
    garage key import --yes "$id" "$secret"
    garage bucket create bench
    garage bucket allow --read --write --key "$id" bench
  } >/dev/null
  garage_key=$id.$secret
}

# Like start_empty, but with authentication. Sets `key` to an access key.
start_with_key() {
  stop
  rm -rf "$work_dir/one" "$work_dir/certs"
  prepare_one
  "$atoll" key init --dir "$work_dir/certs" >/dev/null
  start_one
  key=$("$atoll" key create bench --role admin --endpoint "$one" --auth-key "$work_dir/certs/auth.key" 2>/dev/null | awk '$1 == "key" { print $2 }')
  ATOLL_KEY=$key create_bucket "$one"
}

# record_rates NAME ARGUMENT...: runs the same workload on Atoll and then Garage. Syncs before each
# run, so that neither pays for the other's dirty pages.
record_rates() {
  local name=$1
  shift
  sync
  ATOLL_KEY=$key record_rate "$name" "$@" --endpoint "$one_s3"
  sync
  [ -z "$garage_key" ] || ATOLL_KEY=$garage_key record_rate "garage-$name" "$@" --endpoint "$garage"
}

# compare_rates METRIC NAME OTHER TARGET: compares Atoll's throughput with OTHER, if it was
# measured.
compare_rates() {
  local result other
  result=$(median <"$work_dir/$2.rates")
  if [ -e "$work_dir/$3-$2.rates" ]; then
    other=$(median <"$work_dir/$3-$2.rates")
    row "$1" "$(compute "$result / $other")" least "$4" "$(printf '%.0f/s vs. %.0f/s' "$result" "$other")"
  else
    info_row "$1" 'not measured' "$(printf '%.0f/s; %s is missing' "$result" "$3")"
  fi
}

measure_object_rates() {
  local round nginx key garage_key=''
  start_with_key
  nginx=$(PATH=$PATH:/usr/sbin command -v nginx) || true
  [ -z "$nginx" ] || start_files "$nginx"
  ! command -v garage >/dev/null || start_garage
  ATOLL_KEY=$key upload "$one_s3" 100 "$mib" --connections 8 >/dev/null
  [ -z "$garage_key" ] || ATOLL_KEY=$garage_key upload "$garage" 100 "$mib" --connections 8 >/dev/null
  for ((round = 0; round < rounds; round++)); do
    record_rates get get-object --connections 8 --keys 100
    [ -z "$nginx" ] || record_rate nginx-get get-object --endpoint "$files" --connections 8 --keys 100
  done
  # Use a new seed for each round, because identical data is deduplicated.
  for ((round = 0; round < rounds; round++)); do record_rates small put-object --connections 16 --value-bytes 4096 --seed $((round + 2)); done
  for ((round = 0; round < rounds; round++)); do record_rates put put-object --connections 8 --value-bytes "$mib" --seed $((round + 2)); done
  compare_rates 'PUT of 4 KiB objects vs. Garage without fsync' small garage 5
  compare_rates 'PUT of 1 MiB objects vs. Garage without fsync' put garage 1
  compare_rates 'GET of 1 MiB objects vs. Garage' get garage 2
  compare_rates 'GET of 1 MiB objects vs. nginx static files' get nginx 0.5
  rm -rf "$work_dir/garage"
}

measure_object_memory() {
  local free size=$upload_mib note=''
  start_empty
  # Leave the node 4 GiB of free space, or half of the free space on a small disk.
  free=$(df -Pk "$work_dir" | awk 'NR == 2 { mib = $4 / 1024; print int(mib > 8192 ? mib - 4096 : mib / 2) }')
  if [ $((64 * size)) -gt "$free" ]; then
    size=$((free / 64)) note="not enough disk space for $upload_mib MiB each"
  fi
  progress "64 concurrent uploads of $size MiB"
  upload "$one_s3" 64 $((size * mib)) --connections 64 >/dev/null
  row "memory while 64 clients upload $size MiB each, MiB" "$(awk '/^VmHWM/ { print $2 / 1024 }' "/proc/${pids[-1]}/status")" most 512 "$note"
}

# Objects cannot be written in batches: 10 million take 20 to 45 minutes.
measure_object_listing() {
  local result
  start_empty
  progress "$objects objects"
  upload "$one_s3" "$objects" 16 >"$work_dir/objects.json"
  progress "written at $(compute "int($(field rate_per_second <"$work_dir/objects.json"))")/s"
  result=$(bench list-objects --endpoint "$one_s3" --connections 1 --keys "$objects" --seconds "$seconds")
  row "listing 1000 of $objects objects, p50 in ms" "$(field p50_ms <<<"$result")" most 20 "$(printf 'p99 %.1f ms' "$(field p99_ms <<<"$result")")"
}

# Prints the total bytes that the relay has forwarded between regions.
bytes_between() {
  "$atoll" wan show --control "$control" --json | tr '{,' '\n' | awk -F : '$1 == "\"bytes\"" { sum += $2 } END { printf "%.0f\n", sum }'
}

# Waits until inter-region traffic drops below 1 MiB per two seconds.
wait_until_sent() {
  local before after started=$SECONDS
  after=$(bytes_between)
  while [ $((SECONDS - started)) -lt 120 ]; do
    before=$after
    sleep 2
    after=$(bytes_between)
    [ $((after - before)) -ge "$mib" ] || return 0
  done
  echo 'replication traffic did not subside within 120 s'
  exit 1
}

measure_object_latency() {
  local url rate sent
  progress "objects in three regions, 0 and 100 ms RTT"
  stop
  rm -rf "$work_dir/one"
  start_three
  set_rtt 20
  create_bucket "$one" "$two"
  sent=("$(bytes_between)")
  for url in "$one_s3" "$two_s3"; do
    upload "$url" 100 "$mib" --connections 8 >/dev/null
    wait_until_sent
    sent+=("$(bytes_between)")
  done
  row 'duplicate 100 MiB upload in another region, % transferred' "$(compute "(${sent[2]} - ${sent[1]}) / $mib")" most 1 \
    "$(printf 'first upload: %.0f %%, to two regions' "$(compute "(${sent[1]} - ${sent[0]}) / $mib")")"
  set_rtt 0
  rate=$(bench put-object --endpoint "$one_s3" --connections 16 --value-bytes 4096 --seconds "$seconds" | field rate_per_second)
  compare_latencies '4 KiB S3 PUT p99, 100 ms vs. 0 ms inter-region RTT' "$(compute "int($rate / 2)")" \
    put-object --endpoint "$one_s3" --connections 16 --value-bytes 4096
}

measure_objects() {
  local rounds=$object_rounds seconds=$object_seconds
  progress "objects over S3: $rounds rounds of $seconds s each"
  measure_object_rates
  measure_object_memory
  measure_object_listing
  measure_object_latency
}
