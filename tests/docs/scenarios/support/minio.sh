# A MinIO server. The scenario needs the comment `# Programs: mc minio`.
# shellcheck shell=bash

# start_minio ALIAS URL: starts MinIO on the URL's port, with `minioadmin` as its user and password,
# and creates an alias for `mc`. For HTTPS, first put a certificate in ~/.minio/certs.
start_minio() {
  MINIO_BROWSER=off MINIO_UPDATE=off minio server --address ":${2##*:}" minio >>minio.log 2>&1 &
  minio_pid=$!
  eventually mc alias set "$1" "$2" minioadmin minioadmin
  mc ready "$1"
}

stop_minio() {
  kill "$minio_pid"
  wait "$minio_pid" || true
}
