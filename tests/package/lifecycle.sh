# Follows docs/operations/installation.md inside the container of scripts/ci/test-package. The argument
# is first_boot or second_boot.
# shellcheck shell=bash
set -Eeuo pipefail
trap 'echo "lifecycle.sh:$LINENO: failed: $BASH_COMMAND" >&2' ERR
[ "${container:-}" = docker ] || { echo "run this test through scripts/ci/test-package" >&2; exit 2; }
export DEBIAN_FRONTEND=noninteractive
set +h # the path of the binary changes

fails() { ! "$@" >/dev/null 2>&1; }
apt() { apt-get -qq -o Dpkg::Use-Pty=0 -o 'Dpkg::Options::=--path-include=/usr/share/*' --no-install-recommends "$@" >/dev/null; }
pid() { systemctl show --value --property MainPID atoll; }
logged() { journalctl --unit atoll | grep "$1" >/dev/null; }
checksums() { find "$@" -type f -exec sha256sum {} + | sort; }
# in_sandbox COMMAND...: runs the command with the service's user and mounts.
in_sandbox() { nsenter --target "$(pid)" --mount runuser -u atoll -- "$@"; }

eventually() {
  local deadline=$((SECONDS + 90))
  while fails "$@"; do
    [ $SECONDS -lt $deadline ] || { "$@"; return; }
    sleep 1
  done
}

check_data() {
  eventually atoll health
  [ "$(atoll get shop greeting)" = hello ]
  atoll object get files/bash /tmp/object >/dev/null
  cmp /bin/bash /tmp/object
  rm /tmp/object
}

# Expects that the node rejects its configuration with this message, and stops the restart loop.
start_is_rejected() {
  systemctl restart atoll
  eventually logged "$1"
  eventually fails systemctl is-active atoll
  systemctl stop atoll
  systemctl reset-failed
}

check_encryption() {
  local config=/var/lib/atoll/regions.toml
  cp $config /root/original.toml

  echo "a backup must be encrypted, and its key is a recovery secret"
  printf '[[backup]]\nname = "main"\nregion = "main"\ntarget = "/srv/disk/backup"\n' >>$config
  start_is_rejected 'backup main is not encrypted'
  head -c 32 /dev/urandom | install -D -g atoll -m 640 /dev/stdin /etc/atoll/backup.key
  echo 'key_file = "/etc/atoll/backup.key"' >>$config
  systemctl start atoll
  eventually atoll health
  atoll backup create >/dev/null
  atoll backup secrets save /root/recovery.json >/dev/null
  grep -qF "$(base64 -w 0 /etc/atoll/backup.key)" /root/recovery.json
  systemctl stop atoll

  echo "a public address requires HTTPS, except on a node that was first started by 1.0.0"
  # The remaining tests use the layout of 1.0.0.
  sed '/^\[https\]/d; /^plain_http/d' /root/original.toml >/etc/atoll/regions.toml
  printf 'REGION=main\nNODE=main-1\n' >/etc/atoll/atoll.env
  (cd /var/lib/atoll && mv certs /etc/atoll && mv data/* . && rm -r data node.* regions.toml)
  start_is_rejected 'serves plain HTTP'
  rm /var/lib/atoll/require-encryption
  systemctl start atoll
  eventually atoll health
  atoll login --auth-key /etc/atoll/certs/auth.key >/dev/null
  check_data
  sed -i '/_listen = /d' /etc/atoll/regions.toml
}

first_boot() {
  echo "installation starts no service and creates no keys"
  fails command -v cc gcc clang cargo rustc
  apt install /atoll.deb
  fails systemctl is-active atoll
  fails systemctl is-enabled atoll
  [ ! -e /var/lib/atoll ]
  [ -z "$(dpkg --verify atoll)" ]
  [ -z "$(systemd-analyze verify --man=no atoll.service 2>&1)" ]
  zgrep -q incarnation /usr/share/man/man1/atoll-serve.1.gz
  bash -c '. /usr/share/bash-completion/completions/atoll
    COMP_WORDS=(atoll certs iss) COMP_CWORD=2; _atoll atoll iss certs; [ "$COMPREPLY" = issue ]'

  echo "the default configuration works and requires authentication"
  systemctl --quiet enable --now atoll
  eventually atoll health
  fails runuser -u nobody atoll put shop greeting anonymous
  ATOLL_KEY=$(cat /var/lib/atoll/first-key) atoll key list >/dev/null
  fails logged 'Secret key'
  atoll put shop greeting hello >/dev/null
  atoll bucket create files >/dev/null
  atoll object put /bin/bash files/bash >/dev/null
  check_data

  echo "the service is confined"
  [ "$(stat -c %U "/proc/$(pid)")" = atoll ]
  [ -z "$(find /var/lib/atoll -perm /007)" ]
  install -d -o atoll -m 700 /srv/disk
  fails in_sandbox touch /srv/disk/file

  echo "a restart keeps the data and applies a drop-in"
  printf '[Service]\nReadWritePaths=/srv/disk\n' | install -Dm644 /dev/stdin /etc/systemd/system/atoll.service.d/disk.conf
  systemctl daemon-reload
  systemctl restart atoll
  check_data
  in_sandbox touch /srv/disk/file

  echo "a reload, an upgrade, a downgrade and a reinstallation keep the process and the configuration"
  printf '[http]\ndrain_ms = 100\n' >>/var/lib/atoll/regions.toml
  local before package
  before=$(pid; checksums /var/lib/atoll/{certs,*.toml})
  systemctl reload atoll
  eventually logged 'reloaded regions.toml'
  dpkg-deb --raw-extract /atoll.deb /tmp/next
  sed -i '/^Version:/ s/$/+1/' /tmp/next/DEBIAN/control
  dpkg-deb -Znone --build /tmp/next /next.deb >/dev/null
  for package in /next.deb /atoll.deb /atoll.deb; do
    apt install --reinstall --allow-downgrades $package
    [ "$(pid; checksums /var/lib/atoll/{certs,*.toml})" = "$before" ]
  done
  check_data

  echo "systemd restarts a crashed node"
  fails logged 'Failed with result'
  kill -KILL "$(pid)"
  check_data

  check_encryption
}

second_boot() {
  echo "the node starts at boot"
  check_data

  echo "removal stops the node, and a purge keeps the data and keys"
  local before
  apt remove atoll
  fails systemctl is-active atoll
  before=$(checksums /etc/atoll /var/lib/atoll)
  apt purge atoll
  [ "$(checksums /etc/atoll /var/lib/atoll)" = "$before" ]
  [ ! -L /etc/systemd/system/multi-user.target.wants/atoll.service ]
  apt install /atoll.deb
  systemctl start atoll
  check_data
  apt purge atoll

  echo "the tarball serves the same data"
  tar -xzf /atoll.tar.gz -C /usr/local --strip-components=1 --no-overwrite-dir
  systemctl daemon-reload
  systemctl start atoll
  check_data
  systemctl stop atoll

  echo "lost keys are not replaced"
  mv /etc/atoll /tmp/saved
  start_is_rejected 'regions.toml is missing'
  [ ! -e /var/lib/atoll/certs ]

  echo "the first node of a cluster starts without a quorum"
  rm -r /var/lib/atoll
  mv /tmp/saved /etc/atoll
  printf '[[region.node]]\nid = "main-%s"\nhttp = "127.0.0.%s:8101"\nquic = "127.0.0.%s:7101"\n' \
    2 2 2 3 3 3 >>/etc/atoll/regions.toml
  timeout 90 systemctl start atoll
  eventually logged 'waiting for main-2'
  grep -qz ATOLL_REQUIRE_ENCRYPTION=true "/proc/$(pid)/environ"
}

eventually systemctl is-active multi-user.target
"$1"
