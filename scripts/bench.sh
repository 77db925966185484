# The parts of scripts/bench, which sources it: each starts what it measures and adds rows to the table.
# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets the sizes, the folder and the binary

one=http://127.0.0.1:18601      # a region by itself, or the first of three
two=http://127.0.0.1:18602
three=http://127.0.0.1:18603
guarded=https://127.0.0.1:18603 # a region by itself that asks for keys
redis_port=18620
floor=http://127.0.0.1:18621
control=http://127.0.0.1:18622

say() { printf '   %s\n' "$*" >&2; }

# field NAME: a number of the JSON on stdin.
field() { sed -n "s/.*\"$1\":\(-\{0,1\}[0-9][0-9.eE+-]*\).*/\1/p" | head -n 1; }

median() { sort -g | awk '{ value[NR] = $1 } END { print NR % 2 ? value[(NR + 1) / 2] : (value[NR / 2] + value[NR / 2 + 1]) / 2 }'; }

# compute EXPRESSION: by awk.
compute() { awk "BEGIN { print $1 }"; }

# row FIGURE FOUND least|most TARGET [NOTE]: FOUND must be at least, or at most, TARGET.
row() {
  local verdict
  verdict=$(awk -v found="$2" -v kind="$3" -v target="$4" 'BEGIN {
    short = kind == "least" ? target - found : found - target
    if (short <= 0) print "ok"; else printf "short by %.3g", short
  }')
  printf '%s\t%s\t%s\t%s\t%s\n' "$1" "$(compute "sprintf($2 < 1000 ? \"%.3g\" : \"%.0f\", $2)")" "at $3 $4" "$verdict" "${5:-}" >>"$folder/table"
}

# fact FIGURE FOUND: what has no target.
fact() { printf '%s\t%s\t\t\t%s\n' "$1" "$2" "${3:-}" >>"$folder/table"; }

print_table() {
  printf '\n%s, %s processors, %s\n\n' "$(date -u +%F)" "$(nproc)" "$sizes"
  { printf 'figure\tfound\twanted\t\t\n'; cat "$folder/table"; } | awk -F '\t' '
    { for (n = 1; n <= 5; n++) { cell[NR, n] = $n; if (length($n) > width[n]) width[n] = length($n) } }
    END { for (r = 1; r <= NR; r++) { line = ""
      for (n = 1; n <= 5; n++) line = line sprintf("%-" (width[n] + 2) "s", cell[r, n])
      sub(/ +$/, "", line); print line } }'
}

# is_well URL PATH: whether the node there answers with 200, as /health/ready does when it serves and /health/region when its region is whole.
is_well() {
  local address=${1#http://} status=''
  { exec 3<>"/dev/tcp/${address%:*}/${address#*:}"; } 2>/dev/null || return 1
  printf 'GET %s HTTP/1.1\r\nHost: atoll\r\nConnection: close\r\n\r\n' "$2" >&3
  read -r status <&3 || true
  exec 3>&-
  [[ $status == *' 200 '* ]]
}

# wait_for URL [PATH]: until the node there serves, or what else the path says.
wait_for() {
  local begun=$SECONDS
  until is_well "$1" "${2:-/health/ready}"; do
    [ $((SECONDS - begun)) -lt 600 ] || { echo "$1 is not well"; tail -n 5 "$folder"/*.log; exit 1; }
    sleep 0.02
  done
}

# Ticks of processor time, of 10 ms, that a process has used.
ticks() { sed 's/.*) //' "/proc/$1/stat" | awk '{ print $12 + $13 }'; }

# bench ARGUMENT...: what a load gives, as JSON. Without a warm-up of a second if `warm_up` is 0.
bench() {
  local found status=0
  found=$("$atoll" bench "$@" --json --warm-up-seconds "${warm_up:-1}" 2>"$folder/bench.log") || status=$?
  [ "$status" -eq 0 ] || say "atoll bench $* has failed: $found $(tail -n 1 "$folder/bench.log")"
  printf '%s\n' "$found"
  return "$status"
}

# configure COUNT: a cluster of so many regions.
configure() {
  local n
  printf 'cluster = "measured"\n' >"$folder/regions.toml"
  for ((n = 1; n <= $1; n++)); do
    printf '[[region]]\nid = "r%d"\n[[region.node]]\nid = "r%d-1"\nhttp = "127.0.0.1:%d"\nquic = "127.0.0.1:%d"\ns3 = "127.0.0.1:%d"\n' \
      "$n" "$n" $((18600 + n)) $((18610 + n)) $((18630 + n)) >>"$folder/regions.toml"
  done
}

# issue_one: the configuration and the certificates of a region of one node.
issue_one() {
  configure 1
  "$atoll" certs init --cluster measured --dir "$folder/certs" >/dev/null
  "$atoll" certs issue --region r1 --node r1-1 --dir "$folder/certs" >/dev/null
}

# start_one: a region of one node, as in production; its process is the last of `pids`.
start_one() {
  [ -e "$folder/certs" ] || issue_one
  "$atoll" serve --config "$folder/regions.toml" --region r1 --node r1-1 --data "$folder/one" --certs "$folder/certs" \
    2>>"$folder/one.log" &
  pids+=($!)
  wait_for "$one"
}

# start_guarded: the same region again, with other ports and data, that speaks HTTPS and asks for keys. Leaves one in `key`.
start_guarded() {
  local at=$folder/guarded begun=$SECONDS
  rm -rf "$at"
  mkdir "$at"
  { sed 's/\(:186.\)1"/\13"/' "$folder/regions.toml"; echo '[https]'; } >"$at/regions.toml"
  cp -r "$folder/certs" "$at/certs"
  "$atoll" certs https --host 127.0.0.1 --dir "$at/certs" >/dev/null
  "$atoll" key init --dir "$at/certs" >/dev/null
  "$atoll" serve --config "$at/regions.toml" --region r1 --node r1-1 --data "$at/data" --certs "$at/certs" 2>"$folder/guarded.log" &
  pids+=($!)
  until "$atoll" key create bench --role writer --endpoint "$guarded" --ca "$at/certs/ca.pem" --auth-key "$at/certs/auth.key" \
    >"$at/key" 2>"$folder/key.log"; do
    [ $((SECONDS - begun)) -lt 60 ] || { echo "no key at $guarded"; tail -n 5 "$folder/key.log" "$folder/guarded.log"; exit 1; }
    sleep 0.1
  done
  key=$(awk '$1 == "key" { print $2 }' "$at/key")
}

start_redis() {
  mkdir -p "$folder/redis"
  redis-server --port "$redis_port" --bind 127.0.0.1 --dir "$folder/redis" --save '' --appendonly yes --appendfsync always \
    >"$folder/redis.log" &
  pids+=($!)
  until redis-cli -p "$redis_port" ping >/dev/null 2>&1; do sleep 0.1; done
}

# Durable writes of 256 bytes over 64 connections.
measure_writes() {
  local turn requests has_redis=true key atoll_rate guarded_rate http_rate commit_rate redis_rate
  say "writes: $turns turns of $seconds s each"
  command -v redis-server >/dev/null && command -v redis-benchmark >/dev/null || has_redis=false
  rm -rf "$folder/one" "$folder/certs"
  start_one
  start_guarded
  ! $has_redis || start_redis
  "$atoll" bench floor http --listen "${floor#http://}" &
  pids+=($!)
  requests=$((seconds * 40000))
  for ((turn = 0; turn < turns; turn++)); do
    bench put --endpoint "$one" --seconds "$seconds" >"$folder/put.json"
    field rate_per_second <"$folder/put.json" >>"$folder/atoll.rates"
    field p99_ms <"$folder/put.json" >>"$folder/atoll.p99"
    ! $has_redis || redis-benchmark -p "$redis_port" -c 64 -d 256 -r 1000000 -n "$requests" -t set --csv 2>/dev/null |
      sed -n 's/^"SET","\([0-9.]*\)".*/\1/p' >>"$folder/redis.rates"
    ATOLL_KEY=$key bench put --endpoint "$guarded" --ca "$folder/guarded/certs/ca.pem" --seconds "$seconds" |
      field rate_per_second >>"$folder/guarded.rates"
    bench put --endpoint "$floor" --seconds "$seconds" | field rate_per_second >>"$folder/http.rates"
    rm -rf "$folder/commit"
    "$atoll" bench floor commit --data "$folder/commit" --seconds "$seconds" --json | field rate_per_second >>"$folder/commit.rates"
    say "atoll $(tail -n 1 "$folder/atoll.rates"), redis $(tail -qn 1 "$folder/redis.rates" 2>/dev/null || echo none)," \
      "over HTTPS with a key $(tail -n 1 "$folder/guarded.rates")," \
      "empty handler $(tail -n 1 "$folder/http.rates"), commits $(tail -n 1 "$folder/commit.rates")"
  done
  atoll_rate=$(median <"$folder/atoll.rates") http_rate=$(median <"$folder/http.rates") commit_rate=$(median <"$folder/commit.rates")
  if $has_redis; then
    redis_rate=$(median <"$folder/redis.rates")
    row 'PUT against Redis with appendfsync always' "$(compute "$atoll_rate / $redis_rate")" least 0.7 \
      "$(printf '%.0f/s against %.0f/s' "$atoll_rate" "$redis_rate")"
  else
    fact 'PUT against Redis' 'not measured' 'redis-server is missing'
  fi
  row 'PUT against the floor of the machine' \
    "$(compute "$atoll_rate / ($http_rate < $commit_rate ? $http_rate : $commit_rate)")" least 0.6 \
    "$(printf 'empty handler %.0f/s, commits %.0f/s' "$http_rate" "$commit_rate")"
  guarded_rate=$(median <"$folder/guarded.rates")
  row 'PUT over HTTPS with a key against without' "$(compute "$guarded_rate / $atoll_rate")" least 0.9 \
    "$(printf '%.0f/s against %.0f/s' "$guarded_rate" "$atoll_rate")"
  fact 'PUT, p99' "$(printf '%.2f ms' "$(median <"$folder/atoll.p99")")"
}

# start_three: three regions in one process, with a relay between them.
start_three() {
  rm -rf "$folder/three"
  configure 3
  "$atoll" dev --config "$folder/regions.toml" --data "$folder/three" --wan --wan-control "${control#http://}" \
    >"$folder/three.log" 2>&1 &
  pids+=($!)
  wait_for "$one"
  wait_for "$two"
}

# distance MS: between all regions, as a round trip.
distance() {
  local pair
  for pair in 'r1 r2' 'r1 r3' 'r2 r3'; do
    # shellcheck disable=SC2086 # two names
    "$atoll" wan set $pair --rtt "$1" --control "$control" >/dev/null
  done
}

# Bytes that the relay has handed on from the first region to the second.
bytes_sent() { "$atoll" wan show --control "$control" --json | tr '{' '\n' | awk '/"from":"r1","to":"r2"/ { is_it = 1 } is_it && /"bytes"/ { print; exit }' | field bytes; }

# note_pauses: for how long the machine itself stands still while something else is measured; only root can tell.
note_pauses() {
  chrt -f 50 "$atoll" bench floor pauses --seconds "$seconds" --json 2>/dev/null | field p99_ms >>"$folder/pauses"
}

# compare_distances FIGURE RATE ARGUMENT...: the p99 of a load at a rate, with 100 ms between regions against 0 ms.
compare_distances() {
  local figure=$1 rate=$2 turn ms near far
  shift 2
  rm -f "$folder"/p99.* "$folder/pauses"
  for ((turn = 0; turn < turns; turn++)); do
    for ms in 0 100; do
      distance "$ms"
      sleep 1
      note_pauses &
      bench "$@" --rate "$rate" --seconds "$seconds" | field p99_ms >>"$folder/p99.$ms"
      wait $! || true
    done
  done
  near=$(median <"$folder/p99.0") far=$(median <"$folder/p99.100")
  row "$figure" "$(compute "$far / $near")" most 1.1 "$(printf '%.2f ms and %.2f ms at %d/s' "$far" "$near" "$rate")"
  [ ! -s "$folder/pauses" ] || fact 'the machine stood still meanwhile, p99' "$(printf '%.2f ms' "$(median <"$folder/pauses")")"
}

measure_distance() {
  local before after used rate lag samples
  say "three regions, 0 and 100 ms apart"
  start_three
  distance 0
  sleep 4
  before=$(ticks "${pids[-1]}")
  sleep "$((seconds * 2))"
  after=$(ticks "${pids[-1]}")
  row 'processor use of three idle regions, % of one' "$(compute "($after - $before) / ($seconds * 2)")" most 3
  rate=$(bench put --endpoint "$one" --seconds "$seconds" | field rate_per_second)
  fact 'PUT in one of three regions' "$(printf '%.0f/s' "$rate")" 'all three, and the client, on these processors'
  # Half of what it can, so that a queue is not what is measured.
  rate=$(compute "int($rate / 2)")
  compare_distances 'p99 of a PUT at 100 ms between regions against 0 ms' "$rate" put --endpoint "$one"
  samples=$((seconds * 30))
  sleep 5 # what the writes have left to do is done then
  lag=$("$atoll" bench lag --endpoint "$one" --endpoint "$two" --samples "$samples" --json)
  row 'lag beyond the distance, idle, p99 in ms' "$(compute "$(field p99_ms <<<"$lag") - 50")" most 5
  before=$(bytes_sent)
  bench put --endpoint "$one" --rate "$rate" --seconds $((seconds + 2)) >"$folder/under.json" &
  sleep 1.5
  lag=$("$atoll" bench lag --endpoint "$one" --endpoint "$two" --samples "$samples" --json)
  wait $!
  row 'lag beyond the distance, half load, p99 in ms' "$(compute "$(field p99_ms <<<"$lag") - 50")" most 25
  sleep 2
  after=$(bytes_sent)
  # The warm-up of one second is sent too. 256 random bytes do not compress.
  used=$(compute "($after - $before) / ($(field requests <"$folder/under.json") + $rate)")
  row 'bytes on the wire for each change of 256 bytes' "$used" most 331
}

# start_region N: one of three regions that are processes of their own. Regions have machines of their own, and what is measured is what the
# return of the second does to the others, not its neighbourhood. So it has its data in memory, where nobody waits for what it writes, and gets
# the processors only when nobody else wants them.
start_region() {
  local data=$folder/apart/r$1 behind=()
  [ "$1" -ne 2 ] || data=$memory/r2 behind=(chrt --idle 0)
  "${behind[@]}" "$atoll" serve --config "$folder/regions.toml" --region "r$1" --node "r$1-1" --data "$data" --certs "$folder/apart/certs" \
    2>>"$folder/r$1.log" &
  pids+=($!)
  [ "$1" -ne 2 ] || second=$!
}

start_apart() {
  local n
  stop
  rm -rf "$folder/apart" "$memory/r2"
  configure 3
  "$atoll" certs init --cluster measured --dir "$folder/apart/certs" >/dev/null
  for n in 1 2 3; do
    "$atoll" certs issue --region "r$n" --node "r$n-1" --dir "$folder/apart/certs" >/dev/null
    start_region "$n"
  done
  wait_for "$one"
  wait_until_whole
}

# wait_until_whole: until the second region has all that the first one has.
wait_until_whole() {
  wait_for "$two" /health/region
  until "$atoll" bench lag --endpoint "$one" --endpoint "$two" --samples 16 --pause-ms 0 >/dev/null 2>&1; do sleep 0.1; done
}

# wait_until_calm: until the regions have done what a load has left, such as merging tables.
wait_until_calm() {
  local used=-100 before pid
  while before=$used; do
    used=$(for pid in "${pids[@]}"; do [ ! -e "/proc/$pid" ] || ticks "$pid"; done | awk '{ sum += $1 } END { print sum }')
    [ $((used - before)) -gt 10 ] || break
    sleep 1
  done
  sync
}

# write_in_others: 500 writes a second, to the first and the third region. Prints their p99.
write_in_others() { bench put --endpoint "$one" --endpoint "$three" --namespace steady --rate 500 --seconds "$seconds" | field p99_ms; }

# note_normal: the p99 of these writes while all is well: in `normal` as it is, and in `busy` while the processors are as busy as the second
# region will keep them. A host that rations processor time stops the whole machine then, whatever the priority of what runs.
note_normal() {
  local spinning=()
  wait_until_calm
  write_in_others >>"$folder/normal"
  while [ ${#spinning[@]} -lt "$(nproc)" ]; do
    timeout $((seconds + 10)) chrt --idle 0 bash -c 'while :; do :; done' &
    spinning+=($!)
  done
  write_in_others >>"$folder/busy"
  kill "${spinning[@]}"
  wait "${spinning[@]}" 2>/dev/null || true
}

# return_of_second CHANGES: starts the second region again, while others are written. Adds to `came` how many changes a second it has got until
# it was whole, and to `meanwhile` the p99 of these writes.
return_of_second() {
  local begun_at
  wait_until_calm
  begun_at=$(date +%s%N)
  start_region 2
  write_in_others >>"$folder/meanwhile" &
  wait_until_whole
  compute "$1 / (($(date +%s%N) - $begun_at) / 1e9)" >>"$folder/came"
  wait $!
}

stop_second() {
  kill -9 "$second"
  wait "$second" 2>/dev/null || true
}

# compare_p99: of the writes while the second region came back, against those while all was well.
compare_p99() {
  local busy normal meanwhile
  busy=$(median <"$folder/busy") normal=$(median <"$folder/normal") meanwhile=$(median <"$folder/meanwhile")
  row 'p99 of a PUT elsewhere meanwhile against normal' "$(compute "$meanwhile / $normal")" most 1.5 \
    "$(printf '%.2f ms and %.2f ms' "$meanwhile" "$normal")"
  fact 'the same against equally busy processors' "$(compute "sprintf(\"%.3g\", $meanwhile / $busy)")" "$(printf '%.2f ms' "$busy")"
  rm "$folder/busy" "$folder/normal" "$folder/meanwhile" "$folder/came"
}

# A region that was away.
measure_catch_up() {
  local accept came second
  say "catching up with $backlog changes"
  start_apart
  note_normal
  stop_second
  accept=$(bench put --endpoint "$one" --requests "$backlog" --seconds 600 | field rate_per_second)
  return_of_second "$backlog"
  came=$(cat "$folder/came")
  row 'catch-up against the rate of accepting writes' "$(compute "$came / $accept")" least 2 "$(printf '%.0f/s against %.0f/s' "$came" "$accept")"
  compare_p99
}

# A region that has lost its disk.
measure_resync() {
  local turn second
  say "a lost disk with $lost_rows rows: $turns turns"
  start_apart
  warm_up=0 bench batch --endpoint "$one" --connections 4 --distribution sequence --keys $((lost_rows / 100)) --requests $((lost_rows / 100)) \
    --seconds 600 >/dev/null
  wait_until_whole
  for ((turn = 0; turn < turns; turn++)); do
    note_normal
    stop_second
    rm -rf "$memory/r2"
    return_of_second "$lost_rows"
    say "$(tail -n 1 "$folder/came") rows/s, p99 $(tail -n 1 "$folder/meanwhile") ms against $(tail -n 1 "$folder/normal") ms," \
      "and $(tail -n 1 "$folder/busy") ms with busy processors"
  done
  "$atoll" digest --config "$folder/regions.toml" --wait 60 >/dev/null || { echo 'the regions are not equal'; exit 1; }
  row "rows a second to a region that has lost its disk, of $lost_rows" "$(median <"$folder/came")" least 50000
  compare_p99
}

# measure_scrub PROCESS: what an idle node takes, with one round of the scrub in each hour.
measure_scrub() {
  local before idle round turn
  wait_until_calm
  # The scrub reads a partition about once a minute. That is counted below, so the turn into which it falls must not count here.
  idle=$(for turn in 1 2 3; do
    before=$(ticks "$1")
    sleep "$seconds"
    compute "($(ticks "$1") - $before) / $seconds"
  done | median)
  # It reads the rest of the round under way, which has hardly begun, and another one.
  before=$(ticks "$1")
  "$atoll" scrub --now --endpoint "$one" >/dev/null
  round=$(compute "($(ticks "$1") - $before) / 2 / 100")
  row "processor use of an idle node that scrubs $rows rows, % of one" "$(compute "$idle + 100 * $round / 3600")" most 1 \
    "$(printf '%.2f %%, and %.1f s for a round' "$idle" "$round")"
}

# One region with many rows.
measure_rows() {
  local node begun_at spent members level
  say "$rows rows"
  rm -rf "$folder/one" "$folder/certs"
  start_one
  for members in 10 $((rows / 10)); do
    [ "$members" -eq 10 ] || bench set --endpoint "$one" --keys "$members" --distribution sequence --requests "$members" --seconds 600 >/dev/null
    # One after the other: of 64 at once, few members would be written once for several requests.
    bench set --endpoint "$one" --keys "$members" --connections 1 --seconds "$seconds" | field rate_per_second >"$folder/set.$members"
  done
  row "adding to a set of $((rows / 10)) members against one of 10" \
    "$(compute "$(cat "$folder/set.$((rows / 10))") / $(cat "$folder/set.10")")" least 0.9
  bench batch --endpoint "$one" --value-bytes 100 --distribution sequence --keys $((rows / 100)) --requests $((rows / 100)) --seconds 3600 >"$folder/fill.json"
  say "filled at $(compute "int(100 * $(field rate_per_second <"$folder/fill.json"))") rows/s"
  # What a batch writes has keys of its own.
  bench put --endpoint "$one" --keys 100000 --distribution sequence --requests 100000 --seconds 600 >/dev/null
  for level in eventual local_quorum; do
    fact "GET at $level" "$(printf '%.0f/s' "$(bench get --endpoint "$one" --keys 100000 --consistency "$level" --seconds "$seconds" | field rate_per_second)")"
  done
  fact "listing 1000 keys of $rows, p50" \
    "$(printf '%.2f ms' "$(bench list --endpoint "$one" --connections 1 --keys $((rows / 100)) --seconds "$seconds" | field p50_ms)")"
  sleep "$seconds"
  node=${pids[-1]}
  row "memory of an idle node with $rows rows, MiB" "$(awk '/^VmRSS/ { print $2 / 1024 }' "/proc/$node/status")" most 600
  measure_scrub "$node"
  kill -9 "$node"
  wait "$node" 2>/dev/null || true
  unset 'pids[-1]'
  begun_at=$(date +%s%N)
  start_one
  spent=$(compute "($(date +%s%N) - $begun_at) / 1e9")
  row "restart after kill -9 with $rows rows, s" "$spent" most 5
}
