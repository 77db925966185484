# Benchmark suites, sourced by scripts/bench/run. Each suite starts its servers and adds rows to the
# results table.
# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets the sizes, work_dir and the binary

one=http://127.0.0.1:18601      # a standalone region, or the first of three
two=http://127.0.0.1:18602
three=http://127.0.0.1:18603
secure=https://127.0.0.1:18603 # a standalone region that requires access keys
floor=http://127.0.0.1:18621
control=http://127.0.0.1:18622

progress() { printf '   %s\n' "$*" >&2; }

# field NAME: prints a numeric field from the JSON on stdin.
field() { sed -n "s/.*\"$1\":\(-\{0,1\}[0-9][0-9.eE+-]*\).*/\1/p" | head -n 1; }

median() { sort -g | awk '{ value[NR] = $1 } END { print NR % 2 ? value[(NR + 1) / 2] : (value[NR / 2] + value[NR / 2 + 1]) / 2 }'; }

# compute EXPRESSION: evaluates an awk expression.
compute() { awk "BEGIN { print $1 }"; }

# row METRIC RESULT least|most TARGET [NOTE]: adds a result that must be at least or at most TARGET.
row() {
  local verdict
  verdict=$(awk -v result="$2" -v kind="$3" -v target="$4" 'BEGIN {
    short = kind == "least" ? target - result : result - target
    if (short <= 0) print "ok"; else printf "missed by %.3g", short
  }')
  printf '%s\t%s\t%s\t%s\t%s\n' "$1" "$(compute "sprintf($2 < 1000 ? \"%.3g\" : \"%.0f\", $2)")" "at $3 $4" "$verdict" "${5:-}" >>"$work_dir/table"
}

# info_row METRIC RESULT [NOTE]: adds a result that has no target.
info_row() { printf '%s\t%s\t\t\t%s\n' "$1" "$2" "${3:-}" >>"$work_dir/table"; }

print_table() {
  printf '\n%s, %s CPUs, %s\n\n' "$(date -u +%F)" "$(nproc)" "$sizes"
  { printf 'metric\tresult\ttarget\t\t\n'; cat "$work_dir/table"; } | awk -F '\t' '
    { for (n = 1; n <= 5; n++) { cell[NR, n] = $n; if (length($n) > width[n]) width[n] = length($n) } }
    END { for (r = 1; r <= NR; r++) { line = ""
      for (n = 1; n <= 5; n++) line = line sprintf("%-" (width[n] + 2) "s", cell[r, n])
      sub(/ +$/, "", line); print line } }'
}

# is_healthy URL PATH: succeeds if the health endpoint at PATH returns 200.
is_healthy() {
  local address=${1#http://} status=''
  { exec 3<>"/dev/tcp/${address%:*}/${address#*:}"; } 2>/dev/null || return 1
  printf 'GET %s HTTP/1.1\r\nHost: atoll\r\nConnection: close\r\n\r\n' "$2" >&3
  read -r status <&3 || true
  exec 3>&-
  [[ $status == *' 200 '* ]]
}

# wait_for URL [PATH]: waits until the health endpoint (default: /health/ready) returns 200.
wait_for() {
  local started=$SECONDS
  until is_healthy "$1" "${2:-/health/ready}"; do
    [ $((SECONDS - started)) -lt 600 ] || { echo "$1 did not become healthy"; tail -n 5 "$work_dir"/*.log; exit 1; }
    sleep 0.02
  done
}

# ticks PID: prints the CPU time used by a process, in 10 ms ticks.
ticks() { sed 's/.*) //' "/proc/$1/stat" | awk '{ print $12 + $13 }'; }

# bench ARGUMENT...: runs a workload and prints the result as JSON. Warms up for `warm_up` seconds
# (default: 1).
bench() {
  local result status=0
  result=$("$atoll" bench "$@" --json --warm-up-seconds "${warm_up:-1}" 2>"$work_dir/bench.log") || status=$?
  [ "$status" -eq 0 ] || progress "atoll bench $* failed: $result $(tail -n 1 "$work_dir/bench.log")"
  printf '%s\n' "$result"
  return "$status"
}

# configure COUNT: writes the configuration for a cluster of COUNT regions.
configure() {
  local n
  printf 'cluster = "measured"\n' >"$work_dir/regions.toml"
  for ((n = 1; n <= $1; n++)); do
    printf '[[region]]\nid = "r%d"\n[[region.node]]\nid = "r%d-1"\nhttp = "127.0.0.1:%d"\nquic = "127.0.0.1:%d"\ns3 = "127.0.0.1:%d"\n' \
      "$n" "$n" $((18600 + n)) $((18610 + n)) $((18630 + n)) >>"$work_dir/regions.toml"
  done
}

# Creates the configuration and certificates for a single-node region.
prepare_one() {
  configure 1
  "$atoll" certs init --cluster measured --dir "$work_dir/certs" >/dev/null
  "$atoll" certs issue --region r1 --node r1-1 --dir "$work_dir/certs" >/dev/null
}

# Starts a single-node region with `atoll serve` and appends its PID to `pids`.
start_one() {
  [ -e "$work_dir/certs" ] || prepare_one
  "$atoll" serve --config "$work_dir/regions.toml" --region r1 --node r1-1 --data "$work_dir/one" --certs "$work_dir/certs" \
    2>>"$work_dir/one.log" &
  pids+=($!)
  wait_for "$one"
}

# Starts a second standalone region with HTTPS and authentication. Sets `key` to an access key.
start_secure() {
  local at=$work_dir/secure started=$SECONDS
  rm -rf "$at"
  mkdir "$at"
  { sed 's/\(:186.\)1"/\13"/' "$work_dir/regions.toml"; echo '[https]'; } >"$at/regions.toml"
  cp -r "$work_dir/certs" "$at/certs"
  "$atoll" certs https --host 127.0.0.1 --dir "$at/certs" >/dev/null
  "$atoll" key init --dir "$at/certs" >/dev/null
  "$atoll" serve --config "$at/regions.toml" --region r1 --node r1-1 --data "$at/data" --certs "$at/certs" 2>"$work_dir/secure.log" &
  pids+=($!)
  until "$atoll" key create bench --role writer --endpoint "$secure" --ca "$at/certs/ca.pem" --auth-key "$at/certs/auth.key" \
    >"$at/key" 2>"$work_dir/key.log"; do
    [ $((SECONDS - started)) -lt 60 ] || { echo "cannot create an access key at $secure"; tail -n 5 "$work_dir/key.log" "$work_dir/secure.log"; exit 1; }
    sleep 0.1
  done
  key=$(awk '$1 == "key" { print $2 }' "$at/key")
}

# Durable writes of 256 bytes over 64 connections.
measure_writes() {
  local round key atoll_rate secure_rate http_rate commit_rate
  progress "writes: $rounds rounds of $seconds s each"
  rm -rf "$work_dir/one" "$work_dir/certs"
  start_one
  start_secure
  "$atoll_testing" floor http --listen "${floor#http://}" &
  pids+=($!)
  for ((round = 0; round < rounds; round++)); do
    bench put --endpoint "$one" --seconds "$seconds" >"$work_dir/put.json"
    field rate_per_second <"$work_dir/put.json" >>"$work_dir/atoll.rates"
    field p99_ms <"$work_dir/put.json" >>"$work_dir/atoll.p99"
    ATOLL_KEY=$key bench put --endpoint "$secure" --ca "$work_dir/secure/certs/ca.pem" --seconds "$seconds" |
      field rate_per_second >>"$work_dir/secure.rates"
    bench put --endpoint "$floor" --seconds "$seconds" | field rate_per_second >>"$work_dir/http.rates"
    rm -rf "$work_dir/commit"
    "$atoll_testing" floor commit --data "$work_dir/commit" --seconds "$seconds" | field rate_per_second >>"$work_dir/commit.rates"
    progress "atoll $(tail -n 1 "$work_dir/atoll.rates")," \
      "authenticated HTTPS $(tail -n 1 "$work_dir/secure.rates")," \
      "empty handler $(tail -n 1 "$work_dir/http.rates"), commits $(tail -n 1 "$work_dir/commit.rates")"
  done
  atoll_rate=$(median <"$work_dir/atoll.rates") http_rate=$(median <"$work_dir/http.rates") commit_rate=$(median <"$work_dir/commit.rates")
  row 'PUT vs. machine baseline' \
    "$(compute "$atoll_rate / ($http_rate < $commit_rate ? $http_rate : $commit_rate)")" least 0.6 \
    "$(printf 'empty handler %.0f/s, commits %.0f/s' "$http_rate" "$commit_rate")"
  secure_rate=$(median <"$work_dir/secure.rates")
  row 'PUT, authenticated HTTPS vs. anonymous HTTP' "$(compute "$secure_rate / $atoll_rate")" least 0.9 \
    "$(printf '%.0f/s vs. %.0f/s' "$secure_rate" "$atoll_rate")"
  info_row 'PUT, p99' "$(printf '%.2f ms' "$(median <"$work_dir/atoll.p99")")"
}

# Starts three regions in one process, connected through the WAN relay.
start_three() {
  rm -rf "$work_dir/three"
  configure 3
  "$atoll" dev --config "$work_dir/regions.toml" --data "$work_dir/three" --wan --wan-control "${control#http://}" \
    >"$work_dir/three.log" 2>&1 &
  pids+=($!)
  wait_for "$one"
  wait_for "$two"
}

# set_rtt MS: sets the round-trip time between all regions.
set_rtt() {
  local pair
  for pair in 'r1 r2' 'r1 r3' 'r2 r3'; do
    # shellcheck disable=SC2086 # splits into two region names
    "$atoll" wan set $pair --rtt "$1" --control "$control" >/dev/null
  done
}

# Prints the bytes that the relay has forwarded from the first region to the second.
bytes_sent() { "$atoll" wan show --control "$control" --json | tr '{' '\n' | awk '/"from":"r1","to":"r2"/ { matched = 1 } matched && /"bytes"/ { print; exit }' | field bytes; }

# Records host scheduling stalls during another measurement. Requires root.
record_pauses() {
  chrt -f 50 "$atoll_testing" floor pauses --seconds "$seconds" 2>/dev/null | field p99_ms >>"$work_dir/pauses"
}

# compare_latencies METRIC RATE ARGUMENT...: compares the p99 latency of a fixed-rate workload at
# inter-region round-trip times of 100 ms and 0 ms.
compare_latencies() {
  local metric=$1 rate=$2 round ms near far
  shift 2
  rm -f "$work_dir"/p99.* "$work_dir/pauses"
  for ((round = 0; round < rounds; round++)); do
    for ms in 0 100; do
      set_rtt "$ms"
      sleep 1
      record_pauses &
      bench "$@" --rate "$rate" --seconds "$seconds" | field p99_ms >>"$work_dir/p99.$ms"
      wait $! || true
    done
  done
  near=$(median <"$work_dir/p99.0") far=$(median <"$work_dir/p99.100")
  row "$metric" "$(compute "$far / $near")" most 1.1 "$(printf '%.2f ms and %.2f ms at %d/s' "$far" "$near" "$rate")"
  [ ! -s "$work_dir/pauses" ] || info_row 'host stalls during the run, p99' "$(printf '%.2f ms' "$(median <"$work_dir/pauses")")"
}

measure_latency() {
  local before after used rate lag samples
  progress "three regions, 0 and 100 ms RTT"
  start_three
  set_rtt 0
  sleep 4
  before=$(ticks "${pids[-1]}")
  sleep "$((seconds * 2))"
  after=$(ticks "${pids[-1]}")
  row 'CPU usage of three idle regions, % of one core' "$(compute "($after - $before) / ($seconds * 2)")" most 3
  rate=$(bench put --endpoint "$one" --seconds "$seconds" | field rate_per_second)
  info_row 'PUT in one of three regions' "$(printf '%.0f/s' "$rate")" 'all regions and the client share the CPUs'
  # Run at half the maximum throughput to avoid measuring queueing delay.
  rate=$(compute "int($rate / 2)")
  compare_latencies 'PUT p99, 100 ms vs. 0 ms inter-region RTT' "$rate" put --endpoint "$one"
  samples=$((seconds * 30))
  sleep 5 # let background work from the writes finish
  lag=$("$atoll" bench lag --endpoint "$one" --endpoint "$two" --samples "$samples" --json)
  row 'replication lag minus network delay, idle, p99 in ms' "$(compute "$(field p99_ms <<<"$lag") - 50")" most 5
  before=$(bytes_sent)
  bench put --endpoint "$one" --rate "$rate" --seconds $((seconds + 2)) >"$work_dir/under.json" &
  sleep 1.5
  lag=$("$atoll" bench lag --endpoint "$one" --endpoint "$two" --samples "$samples" --json)
  wait $!
  row 'replication lag minus network delay, half load, p99 in ms' "$(compute "$(field p99_ms <<<"$lag") - 50")" most 25
  sleep 2
  after=$(bytes_sent)
  # Writes from the one-second warm-up are replicated too. The random values do not compress.
  used=$(compute "($after - $before) / ($(field requests <"$work_dir/under.json") + $rate)")
  row 'bytes on the wire per 256-byte write' "$used" most 331
}

# start_region N: starts one of three regions as a separate process. In production, regions do not
# share hardware. The second region therefore stores its data in memory and runs at idle priority,
# so that its recovery does not compete with the other regions for disk and CPU.
start_region() {
  local data=$work_dir/separate/r$1 low_priority=()
  [ "$1" -ne 2 ] || data=$memory/r2 low_priority=(chrt --idle 0)
  "${low_priority[@]}" "$atoll" serve --config "$work_dir/regions.toml" --region "r$1" --node "r$1-1" --data "$data" --certs "$work_dir/separate/certs" \
    2>>"$work_dir/r$1.log" &
  pids+=($!)
  [ "$1" -ne 2 ] || second=$!
}

start_separate_regions() {
  local n
  stop
  rm -rf "$work_dir/separate" "$memory/r2"
  configure 3
  "$atoll" certs init --cluster measured --dir "$work_dir/separate/certs" >/dev/null
  for n in 1 2 3; do
    "$atoll" certs issue --region "r$n" --node "r$n-1" --dir "$work_dir/separate/certs" >/dev/null
    start_region "$n"
  done
  wait_for "$one"
  wait_until_caught_up
}

# Waits until the second region has caught up with the first.
wait_until_caught_up() {
  wait_for "$two" /health/region
  until "$atoll" bench lag --endpoint "$one" --endpoint "$two" --samples 16 --pause-ms 0 >/dev/null 2>&1; do sleep 0.1; done
}

# Waits until background work, such as compaction, has finished.
wait_until_idle() {
  local used=-100 before pid
  while before=$used; do
    used=$(for pid in "${pids[@]}"; do [ ! -e "/proc/$pid" ] || ticks "$pid"; done | awk '{ sum += $1 } END { print sum }')
    [ $((used - before)) -gt 10 ] || break
    sleep 1
  done
  sync
}

# Sends 500 writes per second to the first and third regions, and prints the p99 latency.
write_to_other_regions() { bench put --endpoint "$one" --endpoint "$three" --namespace steady --rate 500 --seconds "$seconds" | field p99_ms; }

# Records the baseline p99 write latency twice: in `normal` without other load, and in `busy` with
# all CPUs saturated, as they are during recovery. A host with a CPU quota throttles the whole
# machine under that load, regardless of process priority.
record_baseline() {
  local spinning=()
  wait_until_idle
  write_to_other_regions >>"$work_dir/normal"
  while [ ${#spinning[@]} -lt "$(nproc)" ]; do
    timeout $((seconds + 10)) chrt --idle 0 bash -c 'while :; do :; done' &
    spinning+=($!)
  done
  write_to_other_regions >>"$work_dir/busy"
  kill "${spinning[@]}"
  wait "${spinning[@]}" 2>/dev/null || true
}

# restart_second CHANGES: restarts the second region while the other regions receive writes. Appends
# the changes recovered per second to `recovery_rate`, and the p99 write latency to
# `during_recovery`.
restart_second() {
  local started_ns
  wait_until_idle
  started_ns=$(date +%s%N)
  start_region 2
  write_to_other_regions >>"$work_dir/during_recovery" &
  wait_until_caught_up
  compute "$1 / (($(date +%s%N) - $started_ns) / 1e9)" >>"$work_dir/recovery_rate"
  wait $!
}

stop_second() {
  kill -9 "$second"
  wait "$second" 2>/dev/null || true
}

# Compares the p99 write latency during recovery with the baselines.
compare_p99() {
  local busy normal during_recovery
  busy=$(median <"$work_dir/busy") normal=$(median <"$work_dir/normal") during_recovery=$(median <"$work_dir/during_recovery")
  row 'PUT p99 in other regions, recovery vs. baseline' "$(compute "$during_recovery / $normal")" most 1.5 \
    "$(printf '%.2f ms and %.2f ms' "$during_recovery" "$normal")"
  info_row 'PUT p99 in other regions, recovery vs. busy CPUs' "$(compute "sprintf(\"%.3g\", $during_recovery / $busy)")" "$(printf '%.2f ms' "$busy")"
  rm "$work_dir/busy" "$work_dir/normal" "$work_dir/during_recovery" "$work_dir/recovery_rate"
}

# Measures how fast a region catches up after an outage.
measure_catch_up() {
  local accept recovery_rate second
  progress "catching up with $backlog changes"
  start_separate_regions
  record_baseline
  stop_second
  accept=$(bench put --endpoint "$one" --requests "$backlog" --seconds 600 | field rate_per_second)
  restart_second "$backlog"
  recovery_rate=$(cat "$work_dir/recovery_rate")
  row 'catch-up rate vs. write rate' "$(compute "$recovery_rate / $accept")" least 2 "$(printf '%.0f/s vs. %.0f/s' "$recovery_rate" "$accept")"
  compare_p99
}

# Measures how fast a region resyncs after losing its disk.
measure_resync() {
  local round second
  progress "resync of $lost_rows rows: $rounds rounds"
  start_separate_regions
  warm_up=0 bench batch --endpoint "$one" --connections 4 --distribution sequence --keys $((lost_rows / 100)) --requests $((lost_rows / 100)) \
    --seconds 600 >/dev/null
  wait_until_caught_up
  for ((round = 0; round < rounds; round++)); do
    record_baseline
    stop_second
    rm -rf "$memory/r2"
    restart_second "$lost_rows"
    progress "$(tail -n 1 "$work_dir/recovery_rate") rows/s, p99 $(tail -n 1 "$work_dir/during_recovery") ms vs. $(tail -n 1 "$work_dir/normal") ms," \
      "and $(tail -n 1 "$work_dir/busy") ms with busy CPUs"
  done
  "$atoll" digest --config "$work_dir/regions.toml" --wait 60 >/dev/null || { echo 'the regions did not converge'; exit 1; }
  row "resync of $lost_rows rows after disk loss, rows/s" "$(median <"$work_dir/recovery_rate")" least 50000
  compare_p99
}

# measure_scrub PID: measures the CPU usage of an idle node that runs one scrub pass per hour.
measure_scrub() {
  local before idle pass_seconds round
  wait_until_idle
  # The scrub reads about one partition per minute. That cost is measured below, so take the median
  # to exclude the sample that contains it.
  idle=$(for round in 1 2 3; do
    before=$(ticks "$1")
    sleep "$seconds"
    compute "($(ticks "$1") - $before) / $seconds"
  done | median)
  # This runs about two passes: the rest of the current pass, which has barely started, and a new
  # one.
  before=$(ticks "$1")
  "$atoll" scrub --now --endpoint "$one" >/dev/null
  pass_seconds=$(compute "($(ticks "$1") - $before) / 2 / 100")
  row "CPU usage of an idle node that scrubs $rows rows, % of one core" "$(compute "$idle + 100 * $pass_seconds / 3600")" most 1 \
    "$(printf '%.2f %%, and %.1f s per scrub pass' "$idle" "$pass_seconds")"
}

# Measures a single region with a large data set.
measure_rows() {
  local node started_ns spent members level
  progress "$rows rows"
  rm -rf "$work_dir/one" "$work_dir/certs"
  start_one
  for members in 10 $((rows / 10)); do
    [ "$members" -eq 10 ] || bench set --endpoint "$one" --keys "$members" --distribution sequence --requests "$members" --seconds 600 >/dev/null
    # Use one connection. On a small set, concurrent adds of the same member would be coalesced.
    bench set --endpoint "$one" --keys "$members" --connections 1 --seconds "$seconds" | field rate_per_second >"$work_dir/set.$members"
  done
  row "adding to a set of $((rows / 10)) members vs. 10 members" \
    "$(compute "$(cat "$work_dir/set.$((rows / 10))") / $(cat "$work_dir/set.10")")" least 0.9
  bench batch --endpoint "$one" --value-bytes 100 --distribution sequence --keys $((rows / 100)) --requests $((rows / 100)) --seconds 3600 >"$work_dir/fill.json"
  progress "loaded at $(compute "int(100 * $(field rate_per_second <"$work_dir/fill.json"))") rows/s"
  # The batch workload uses different keys, so write the keys that the reads need.
  bench put --endpoint "$one" --keys 100000 --distribution sequence --requests 100000 --seconds 600 >/dev/null
  for level in eventual local_quorum; do
    info_row "GET at $level" "$(printf '%.0f/s' "$(bench get --endpoint "$one" --keys 100000 --consistency "$level" --seconds "$seconds" | field rate_per_second)")"
  done
  info_row "listing 1000 keys of $rows, p50" \
    "$(printf '%.2f ms' "$(bench list --endpoint "$one" --connections 1 --keys $((rows / 100)) --seconds "$seconds" | field p50_ms)")"
  sleep "$seconds"
  node=${pids[-1]}
  row "memory of an idle node with $rows rows, MiB" "$(awk '/^VmRSS/ { print $2 / 1024 }' "/proc/$node/status")" most 600
  measure_scrub "$node"
  kill -9 "$node"
  wait "$node" 2>/dev/null || true
  unset 'pids[-1]'
  started_ns=$(date +%s%N)
  start_one
  spent=$(compute "($(date +%s%N) - $started_ns) / 1e9")
  row "restart after kill -9 with $rows rows, s" "$spent" most 5
}
