# shellcheck shell=bash
# Installs what the tests need. Sourced in the repository's root. Needs Debian, root and micromamba.

# Runs in a subshell, so that its trap fires as soon as the installation ends.
install_missing() (
  missing=()
  for package in "$@"; do
    status=$(dpkg-query --show --showformat='${db:Status-Status}' "$package" 2>/dev/null || true)
    [[ $status == installed ]] || missing+=("$package")
  done
  ((${#missing[@]})) || return 0

  # Tests start their own servers. Unless the machine has its own policy, let apt start none.
  policy=/usr/sbin/policy-rc.d
  if [[ ! -e $policy ]]; then
    trap 'rm -f "$policy"' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod +x "$policy"
  fi
  export DEBIAN_FRONTEND=noninteractive
  apt=(apt-get -qq -o DPkg::Lock::Timeout=300 -o Acquire::Retries=3)
  "${apt[@]}" update || echo "apt-get update failed; using the existing package lists" >&2
  "${apt[@]}" install --yes --no-install-recommends "${missing[@]}"
)

# prometheus provides promtool, and systemd provides systemd-analyze.
install_missing postgresql mariadb-server redis-server nginx haproxy prometheus iptables iproute2 \
  nodejs chromium systemd

# Debian has neither kube-apiserver nor the newest Python.
conda=$PWD/build/conda
newest_python=$conda/bin/python3.14
if [[ ! -x $newest_python ]]; then
  micromamba create --quiet --yes --prefix "$conda" --channel conda-forge \
    kubernetes-server kubernetes-client etcd python=3.14
fi
export PATH="$PATH:$conda/bin"

export FAIL_ON_SKIP=1 # unless tests/skips.py lists the skip
make setup-extras
