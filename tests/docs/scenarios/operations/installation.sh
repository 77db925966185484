# Runs the commands that need no systemd, and starts the node as the service does.
# scripts/ci/test-package tests the package and the service.
# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/machines.sh"
private_changes /etc /usr /var/lib
rm -rf /etc/atoll /var/lib/atoll
userdel atoll 2>/dev/null || true
add_machine first 10.0.0.1

# A tarball with the layout of a release. A development build also needs its RocksDB library.
version=$(atoll --version | cut -d ' ' -f 2)
release=atoll-$version-linux-x86_64
install -D "$SCENARIO_DIR/bin/atoll" "$release/bin/atoll"
sed 's|/usr/|/usr/local/|' "$PROJECT/deploy/package/start" | install -D /dev/stdin "$release/lib/atoll/start"
ldd "$release/bin/atoll" | awk '$3 ~ /^\// && $3 !~ /^(\/usr)?\/lib/ { print $3 }' | xargs -r cp -t "$release/lib"
tar -c "$release" | gzip -1 >"$release.tar.gz"
{ sha256sum "$release.tar.gz"; sha256sum /dev/null | sed 's|/dev/null|other.deb|'; } >SHA256SUMS

prints OK step 'sha256sum'
step 'tar -xzf'
step 'useradd'
for shell in bash zsh fish; do prints invite atoll completions $shell; done

start_service() {
  install -d -o atoll -g atoll -m 700 /var/lib/atoll
  (
    set -a
    # shellcheck disable=SC1091
    [ ! -e /etc/atoll/atoll.env ] || . /etc/atoll/atoll.env
    cd /
    HOME=/var/lib/atoll LD_LIBRARY_PATH=/usr/local/lib \
      exec setpriv --reuid atoll --regid atoll --clear-groups /usr/local/lib/atoll/start
  ) &>>service.log &
  service=$!
}
remove_node() {
  kill $service
  wait $service
  rm -rf /var/lib/atoll /etc/atoll
}

# Root needs no login, and the first key works.
start_service
step 'until atoll health'
step 'put shop greeting'
ATOLL_KEY=$(step 'first-key') prints '^hello$' atoll get shop greeting
remove_node

# The service joins a cluster, and can read a backup key.
serve first
on first atoll put shop greeting invited
step 'ATOLL_JOIN' "TOKEN=>$(on first atoll invite --region eu-west)"
step 'backup.key'
start_service
eventually prints '^invited$' atoll get shop greeting
[ "$(runuser -u atoll -- cat /etc/atoll/backup.key | wc -c)" = 32 ]
fails 'Permission denied' runuser -u nobody -- cat /etc/atoll/backup.key /etc/atoll/atoll.env
remove_node
halt first

# The service uses the files of a cluster.
configure us-east:1
printf '\n[https]\n' >>regions.toml
issue_certificate us-east-1
atoll certs https --host 127.0.0.1 --dir certs
atoll key init --dir certs
cp certs/* .
step 'install -d'
step 'regions.toml /etc/atoll'
step 'ca.pem us-east-1.pem'
step 'REGION=us-east'
start_service
SCHEME=https wait_until_ready us-east-1
atoll put shop greeting hello --endpoint https://127.0.0.1:8101 --ca ca.pem --auth-key auth.key
