# shellcheck shell=bash
configure us-east:1
start_cluster
atoll bucket create photos
head -c 1M /dev/zero >large
echo small >small
upload() { curl -fsS -T "$2" "http://127.0.0.1:9101/photos/$1" -H 'Content-Type: image/jpeg' "${@:3}"; }
upload 2026/beach.jpg large -H 'x-amz-tagging: env=prod'
upload 2026/icon.jpg small -H 'x-amz-tagging: env=prod' -H 'x-amz-meta-owner: Ann Lee'
upload 2025/draft.jpg large -H 'x-amz-tagging: env=test' -H 'x-amz-meta-owner: Ann Lee'

# Each search matches one object, even before the index is complete.
found() { "$@" | grep -oE '20../[a-z]+\.jpg'; }
block 'search-index'
[ "$(found step 'find photos tag')" = 2026/beach.jpg ]
[ "$(found step 'find photos/2026/')" = 2026/icon.jpg ]
[ "$(found step 'curl -G')" = 2026/beach.jpg ]
eventually prints '"indexed":true' step 'curl -G'

stop_node us-east-1
atoll verify --data data/us-east-1
start_cluster
atoll bucket search-index photos disable
responds 409 'http://127.0.0.1:8101/v1/data/photos/search?q=tag.env=prod'
