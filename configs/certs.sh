#!/bin/sh
# Creates a private CA and one Raft TLS certificate per node, in one folder. Run it in a checkout.
# For a folder that `shard-coordinator init` wrote, use `shard-coordinator cert renew` instead.
#
#     configs/certs.sh [FOLDER [NODE ...]]        default: certs n1 n2 n3
#
# An existing CA is reused and never replaced. Each run replaces the node certificates. DAYS sets
# their lifetime (default 365). Keep FOLDER/ca.key off the nodes: anyone who has it can impersonate
# a member.
set -eu
folder=${1:-certs}
[ $# -gt 0 ] && shift
[ $# -gt 0 ] || set -- n1 n2 n3
python3 -I "$(dirname "$0")/../coordinator/provision/authority.py" "$folder" "${DAYS:-365}" "$@"
echo "$folder: ca.pem, and a certificate and key for each of: $*"
