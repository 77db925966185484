# Installs the third-party programs that the tests use. Programs are kept in the cache directory and
# added to PATH, so most need no privileges and start no system service.
# shellcheck shell=bash

cache=${XDG_CACHE_HOME:-$HOME/.cache}/atoll/integrations

# Creates a virtual environment with the clients from PyPI, and sets $python to its directory.
provide_python() {
  local requirements=tests/integrations/requirements.txt
  python=$cache-python-$(sha256sum <$requirements | head -c 12)
  [ ! -e "$python/whole" ] || return 0
  python3 -m venv --clear "$python"
  "$python/bin/pip" install --quiet --disable-pip-version-check --requirement $requirements
  touch "$python/whole"
}

# from_conda PROGRAM PACKAGE
from_conda() {
  PATH=$PATH:$cache-$2/bin
  command -v "$1" >/dev/null ||
    micromamba create --yes --quiet --prefix "$cache-$2" --override-channels --channel conda-forge "$2" ||
    echo "cannot install $2 from conda-forge: install $1 or micromamba"
}

# install_from_apt PROGRAM PACKAGE: for programs that need their dependencies.
install_from_apt() {
  command -v "$1" >/dev/null ||
    { apt-get -qq update && apt-get -qq install --no-install-recommends "$2"; } ||
    echo "cannot install $1: run apt-get install $2 as root"
}

# unpack_from_apt PROGRAM: for servers, which an installation would start.
unpack_from_apt() {
  PATH=$PATH:$cache-$1/usr/sbin:$cache-$1/usr/bin
  ! command -v "$1" >/dev/null || return 0
  mkdir -p "$cache-$1"
  (cd "$cache-$1" && apt-get -qq download "$1" && dpkg-deb --extract "$1"_*.deb .) ||
    echo "cannot download $1: install it, or run apt-get update"
}

# provide PROGRAM...: installs the missing programs. Prints a message if an installation fails.
provide() {
  local program
  for program in "$@"; do
    case $program in
      aws) from_conda aws awscli ;;
      mc) from_conda mc minio-client ;;
      minio) from_conda minio minio-server ;;
      tofu) from_conda tofu opentofu ;;
      rclone | restic | s5cmd | vault) from_conda "$program" "$program" ;;
      caddy | nats-server | nginx) unpack_from_apt "$program" ;;
      dig) install_from_apt dig bind9-dnsutils ;;
      ip) install_from_apt ip iproute2 ;;
      tsc) install_from_apt tsc node-typescript ;;
      *) install_from_apt "$program" "$program" ;;
    esac
  done
}
