#!/bin/sh
# Runs the three example nodes until Ctrl-C, for `make cluster`. Their state ends with them, unless
# you have changed their storage.dir.
journals=$(mktemp -d) || exit
trap 'rm -rf "$journals"' EXIT
trap 'kill $pids 2> /dev/null' INT TERM HUP

export SHARD_COORDINATOR__LOG__LEVEL="${SHARD_COORDINATOR__LOG__LEVEL:-warning}"
# The default of 20,000 connections needs more open files than many desktops allow.
files=$(ulimit -Hn)
if [ "$files" != unlimited ] && [ "$files" -lt 40000 ]; then
    export SHARD_COORDINATOR__LIMITS__CONNECTIONS=$((files / 2))
fi

for n in 1 2 3; do
    settings="$(dirname "$0")/node-$n.toml"
    (
        grep -Fq "dir = \"data/n$n\"" "$settings" && export SHARD_COORDINATOR__STORAGE__DIR="$journals/n$n"
        exec shard-coordinator --config "$settings"
    ) &
    pids="$pids $!"
done

# A node that cannot start says why, and exits.
are_running() {
    for pid in $pids; do kill -0 "$pid" 2> /dev/null || return; done
}

url=http://127.0.0.1:7070
while sleep 1 && are_running; do
    if shardctl --endpoints "$url" cluster check > /dev/null 2>&1 && are_running; then
        echo "Three nodes are ready. Dashboard: $url (Ctrl-C to stop)"
        break
    fi
done
wait  # a signal ends the first wait, and the second lets the nodes exit
wait
