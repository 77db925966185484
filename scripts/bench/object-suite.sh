# The `objects` (S3) suite of scripts/bench/run. Sourced after suites.sh.
# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets the sizes, work_dir and the binary

one_s3=http://127.0.0.1:18631
two_s3=http://127.0.0.1:18632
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
  measure_object_memory
  measure_object_listing
  measure_object_latency
}
