# shellcheck shell=bash
preflight=(-i -X OPTIONS -H 'Origin: https://app.example.org' -H 'Access-Control-Request-Method: PUT'
  http://127.0.0.1:8101/v1/data/shop/registers/greeting)
allows_origin() {
  prints '^access-control-allow-origin: https://app.example.org' curl -sS "${preflight[@]}"
}

# With a configuration file.
configure us-east:1
start_cluster
fails expected allows_origin
listing '[cors]' >>regions.toml
atoll config reload
allows_origin
stop_node us-east-1

# With a shared configuration.
atoll serve /srv/atoll --partitions 8 --advertise 127.0.0.1 >main-1.log 2>&1 &
eventually curl -fsS http://127.0.0.1:8101/health/ready
fails expected allows_origin
atoll config set 'cors.origins=["https://app.example.org"]'
allows_origin
