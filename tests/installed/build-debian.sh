#!/bin/bash
# usage: unshare --mount build-debian.sh FOLDER, in the repository's root
#
# Builds Debian 13 with systemd, Docker and Podman. This is the only step that uses the network.
# Debian's Python is too old, so it gets conda-forge's. Its /base.tar can then replace the image
# python:3.14-slim.
set -euo pipefail
system=$1

debootstrap --variant=minbase --include=ca-certificates trixie "$system"
cp "$(command -v micromamba)" "$system/tmp"
echo machine >"$system/etc/hostname"
echo '127.0.0.1 localhost machine n1.example' >"$system/etc/hosts"
# The mirrors may use a locally trusted CA.
cp -r /usr/local/share/ca-certificates/. "$system/usr/local/share/ca-certificates/"
cp configs/requirements.lock "$system/tmp"
mount -t proc proc "$system/proc"

chroot "$system" env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin bash -eu <<'INSIDE'
export DEBIAN_FRONTEND=noninteractive PIP_CERT=/etc/ssl/certs/ca-certificates.crt
update-ca-certificates
apt-get clean
# As in the real image, python and pip are in /usr/local/bin.
/tmp/micromamba create --quiet --yes --root-prefix /tmp/mamba --prefix /opt/python --channel conda-forge \
  --ssl-verify "$PIP_CERT" python=3.14
rm -r /tmp/mamba /tmp/micromamba
/opt/python/bin/python -m venv /usr/local
pip download --no-cache-dir --dest /wheels --require-hashes -r /tmp/requirements.lock
pip download --no-cache-dir --dest /wheels hatchling setuptools
printf '[global]\nno-index = true\nfind-links = /wheels\n' >/etc/pip.conf
touch /base.tar # so that / does not change while tar reads it
tar -cf /base.tar -C / --one-file-system --exclude=./{base.tar,var/lib/apt,usr/share/{doc,locale,man}} .

# No service may start until the system boots with its own network.
printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
  systemd-sysv dbus curl jq iproute2 procps docker.io docker-cli docker-compose docker-buildx \
  podman podman-compose aardvark-dns nftables catatonit </dev/null
apt-get clean

# The containers only talk to each other, so they need no firewall rules.
mkdir -p /etc/docker
echo '{"iptables": false, "ip6tables": false, "exec-opts": ["native.cgroupdriver=cgroupfs"]}' \
  >/etc/docker/daemon.json
# By default, Podman asks for higher limits than the host may allow, and for a cgroup controller
# that this system may not be given.
cat >/etc/containers/containers.conf <<'END'
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
pids_limit = 0
END
INSIDE
