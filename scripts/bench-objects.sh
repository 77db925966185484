# The part `objects` of scripts/bench, which sources it behind bench.sh: objects over S3.
# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets the sizes, the folder and the binary

one_s3=http://127.0.0.1:18631
two_s3=http://127.0.0.1:18632
files=http://127.0.0.1:18623
garage=http://127.0.0.1:18624
mib=1048576

# make_bucket URL...: at the first node; the others succeed when they know it.
make_bucket() {
  local node begun=$SECONDS
  for node in "$@"; do
    # Regions that have not met yet refuse.
    until "$atoll" bucket create bench --endpoint "$node" 2>"$folder/bucket.log"; do
      [ $((SECONDS - begun)) -lt 60 ] || { echo "no bucket at $node: $(cat "$folder/bucket.log")"; exit 1; }
      sleep 0.1
    done
  done
}

# start_empty: a region of one node with an empty bucket, instead of what was there.
start_empty() {
  stop
  rm -rf "$folder/one" "$folder/certs"
  start_one
  make_bucket "$one"
}

# upload URL COUNT BYTES [OPTION...]: so many objects of that size. The same seed gives the same ones.
upload() {
  local url=$1 count=$2 bytes=$3
  shift 3
  warm_up=0 bench put-object --endpoint "$url" --distribution sequence --keys "$count" --requests "$count" --value-bytes "$bytes" \
    --seconds 7200 "$@"
}

# start_files NGINX: a server of a hundred files, which are called as the objects are.
start_files() {
  local number
  mkdir -p "$folder/files/bench" "$folder/files/health"
  touch "$folder/files/health/ready" # for wait_for
  for number in $(seq -f '%010.0f' 0 99); do head -c "$mib" /dev/urandom >"$folder/files/bench/key-$number"; done
  cat >"$folder/nginx.conf" <<CONF
user root;
daemon off;
worker_processes auto;
pid $folder/nginx.pid;
error_log stderr;
events {}
http {
  access_log off;
  sendfile on;
  keepalive_requests 1000000000;
  client_body_temp_path $folder/nginx-body;
  proxy_temp_path $folder/nginx-proxy;
  fastcgi_temp_path $folder/nginx-fastcgi;
  uwsgi_temp_path $folder/nginx-uwsgi;
  scgi_temp_path $folder/nginx-scgi;
  server {
    listen ${files#http://};
    root $folder/files;
  }
}
CONF
  "$1" -p "$folder" -c "$folder/nginx.conf" 2>"$folder/nginx.log" &
  pids+=($!)
  wait_for "$files"
}

# note_rate NAME ARGUMENT...: adds what a load gives to the rates of that name.
note_rate() {
  local name=$1
  shift
  bench "$@" --seconds "$seconds" | field rate_per_second >>"$folder/$name.rates"
}

# start_garage: one node with LMDB and without fsync, which are its defaults, and an empty bucket. Leaves a key in `garage_key`.
start_garage() {
  local id=GK000000000000000000000001 secret begun=$SECONDS
  local -x GARAGE_CONFIG_FILE=$folder/garage.toml RUST_LOG=warn
  secret=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
  cat >"$GARAGE_CONFIG_FILE" <<CONF
metadata_dir = "$folder/garage/meta"
data_dir = "$folder/garage/data"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:18625"
rpc_public_addr = "127.0.0.1:18625"
rpc_secret = "$secret"
s3_api = { s3_region = "us-east-1", api_bind_addr = "${garage#http://}" }
CONF
  garage server 2>"$folder/garage.log" &
  pids+=($!)
  until garage status >/dev/null 2>&1; do
    [ $((SECONDS - begun)) -lt 60 ] || { echo 'Garage does not start'; tail -n 5 "$folder/garage.log"; exit 1; }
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

# start_with_key: as start_empty, but the node asks for keys. Leaves one in `key`.
start_with_key() {
  stop
  rm -rf "$folder/one" "$folder/certs"
  issue_one
  "$atoll" key init --dir "$folder/certs" >/dev/null
  start_one
  key=$("$atoll" key create bench --role admin --endpoint "$one" --auth-key "$folder/certs/auth.key" 2>/dev/null | awk '$1 == "key" { print $2 }')
  ATOLL_KEY=$key make_bucket "$one"
}

# note_rates NAME ARGUMENT...: the same load for Atoll and then for Garage. Neither waits for what the other has left for the disk.
note_rates() {
  local name=$1
  shift
  sync
  ATOLL_KEY=$key note_rate "$name" "$@" --endpoint "$one_s3"
  sync
  [ -z "$garage_key" ] || ATOLL_KEY=$garage_key note_rate "garage-$name" "$@" --endpoint "$garage"
}

# compare_rates FIGURE NAME OTHER TARGET: the rates of Atoll against those of another program, if that is there.
compare_rates() {
  local found other
  found=$(median <"$folder/$2.rates")
  if [ -e "$folder/$3-$2.rates" ]; then
    other=$(median <"$folder/$3-$2.rates")
    row "$1" "$(compute "$found / $other")" least "$4" "$(printf '%.0f/s against %.0f/s' "$found" "$other")"
  else
    fact "$1" 'not measured' "$(printf '%.0f/s; %s is missing' "$found" "$3")"
  fi
}

measure_object_rates() {
  local turn nginx key garage_key=''
  start_with_key
  nginx=$(PATH=$PATH:/usr/sbin command -v nginx) || true
  [ -z "$nginx" ] || start_files "$nginx"
  ! command -v garage >/dev/null || start_garage
  ATOLL_KEY=$key upload "$one_s3" 100 "$mib" --connections 8 >/dev/null
  [ -z "$garage_key" ] || ATOLL_KEY=$garage_key upload "$garage" 100 "$mib" --connections 8 >/dev/null
  for ((turn = 0; turn < turns; turn++)); do
    note_rates get get-object --connections 8 --keys 100
    [ -z "$nginx" ] || note_rate nginx-get get-object --endpoint "$files" --connections 8 --keys 100
  done
  # Another seed each time: of equal bytes a node writes nothing.
  for ((turn = 0; turn < turns; turn++)); do note_rates small put-object --connections 16 --value-bytes 4096 --seed $((turn + 2)); done
  for ((turn = 0; turn < turns; turn++)); do note_rates put put-object --connections 8 --value-bytes "$mib" --seed $((turn + 2)); done
  compare_rates 'PUT of objects of 4 KiB against Garage without fsync' small garage 5
  compare_rates 'PUT of objects of 1 MiB against Garage without fsync' put garage 1
  compare_rates 'GET of objects of 1 MiB against Garage' get garage 2
  compare_rates 'GET of objects of 1 MiB against files of nginx' get nginx 0.5
  rm -rf "$folder/garage"
}

measure_object_memory() {
  local free size=$upload_mib note=''
  start_empty
  # A node needs some room beside them: 4 GiB, or half of a small disk.
  free=$(df -Pk "$folder" | awk 'NR == 2 { mib = $4 / 1024; print int(mib > 8192 ? mib - 4096 : mib / 2) }')
  if [ $((64 * size)) -gt "$free" ]; then
    size=$((free / 64)) note="the disk has no room for $upload_mib MiB each"
  fi
  say "64 uploads of $size MiB at a time"
  upload "$one_s3" 64 $((size * mib)) --connections 64 >/dev/null
  row "memory while 64 clients upload $size MiB each, MiB" "$(awk '/^VmHWM/ { print $2 / 1024 }' "/proc/${pids[-1]}/status")" most 512 "$note"
}

# Objects cannot be written in batches: 10 million take 20 to 45 minutes.
measure_object_listing() {
  local found
  start_empty
  say "$objects objects"
  upload "$one_s3" "$objects" 16 >"$folder/objects.json"
  say "written at $(compute "int($(field rate_per_second <"$folder/objects.json"))")/s"
  found=$(bench list-objects --endpoint "$one_s3" --connections 1 --keys "$objects" --seconds "$seconds")
  row "listing 1000 of $objects objects, p50 in ms" "$(field p50_ms <<<"$found")" most 20 "$(printf 'p99 %.1f ms' "$(field p99_ms <<<"$found")")"
}

# Bytes that the relay has handed on between all regions.
bytes_between() {
  "$atoll" wan show --control "$control" --json | tr '{,' '\n' | awk -F : '$1 == "\"bytes\"" { sum += $2 } END { printf "%.0f\n", sum }'
}

# wait_until_sent: until regions tell each other little more than that they are there.
wait_until_sent() {
  local before after begun=$SECONDS
  after=$(bytes_between)
  while [ $((SECONDS - begun)) -lt 120 ]; do
    before=$after
    sleep 2
    after=$(bytes_between)
    [ $((after - before)) -ge "$mib" ] || return 0
  done
  echo 'the regions do not stop sending'
  exit 1
}

measure_object_distance() {
  local url rate sent
  say "objects in three regions, 0 and 100 ms apart"
  stop
  rm -rf "$folder/one"
  start_three
  distance 20
  make_bucket "$one" "$two"
  sent=("$(bytes_between)")
  for url in "$one_s3" "$two_s3"; do
    upload "$url" 100 "$mib" --connections 8 >/dev/null
    wait_until_sent
    sent+=("$(bytes_between)")
  done
  row '100 MiB uploaded again in another region, % of it sent' "$(compute "(${sent[2]} - ${sent[1]}) / $mib")" most 1 \
    "$(printf 'the first time %.0f %%, to two regions' "$(compute "(${sent[1]} - ${sent[0]}) / $mib")")"
  distance 0
  rate=$(bench put-object --endpoint "$one_s3" --connections 16 --value-bytes 4096 --seconds "$seconds" | field rate_per_second)
  compare_distances 'p99 of a PUT of 4 KiB over S3 at 100 ms between regions against 0 ms' "$(compute "int($rate / 2)")" \
    put-object --endpoint "$one_s3" --connections 16 --value-bytes 4096
}

measure_objects() {
  local turns=$object_turns seconds=$object_seconds
  say "objects over S3: $turns turns of $seconds s each"
  measure_object_rates
  measure_object_memory
  measure_object_listing
  measure_object_distance
}
