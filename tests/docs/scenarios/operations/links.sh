# shellcheck shell=bash
configure us-east:1 eu-west:1
start_cluster
atoll bucket create files
cap_metric() { curl -fsS "$(endpoint_of "$1")/metrics" | grep ^atoll_link_cap_bytes_per_second; }

# Both regions apply the cap, and it survives a restart.
atoll link cap eu-west 200
eventually prints ' 25000000' cap_metric eu-west-1
stop_node us-east-1
start_node us-east-1
wait_until_ready us-east-1
eventually prints ' 25000000' cap_metric us-east-1

# At 1 Mbit/s, this object needs more than a minute. Removing the cap releases it.
atoll link cap eu-west 1
head -c 10000000 /dev/urandom >video
atoll object put video files/
fails '' atoll digest --wait 10
atoll link uncap eu-west
atoll digest --wait 45
stop_node us-east-1 KILL
atoll object get files/video - --endpoint "$(endpoint_of eu-west-1)" | cmp - video
