# shellcheck shell=bash
# Functions that install what the tests need. Sourced in the repository's root. Needs Debian, root and Node.js 26.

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

install_for_gate() {
  # Debian's own Node.js is too old for the examples.
  node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' ||
    { echo "The tests need Node.js 26 or newer. Put its node command on the PATH." >&2; return 1; }
  # prometheus provides promtool, and systemd provides systemd-analyze.
  install_missing postgresql pgbouncer mariadb-server redis-server nginx haproxy prometheus \
    iptables iproute2 systemd jq sqlite3 gcc libc6-dev busybox
  make setup-extras
}

export FAIL_ON_SKIP=1 # unless tests/skips.py lists the skip
