#!/bin/sh
# An executor that needs only curl. "Rule N" refers to the rules of docs/protocol.md.
#
#     sh executor.sh http://127.0.0.1:7070,http://127.0.0.1:7170 jobs sh-1 ./work.sh
#
# Runs `./work.sh start KEY EPOCH` for each assigned shard and `./work.sh stop KEY EPOCH` to release
# it. Calls for different shards run at the same time. A start that fails is repeated. A stop must
# take less than a quarter of the lease. If one is still running when the lease ends, the script
# kills it and exits, and kills its own process group if it leads one.
#
# Keys cannot contain quotes or backslashes. Use a lease of 5 s or more, or 10 s without Linux.
# To stop a worker with SIGINT or SIGQUIT, you need bash or GNU env. The script warns without them.
#
# Requests and calls run in the background. The loop at the end never waits for them, so it always
# notices the end of the lease. Times are in hundredths of a second.
set -fu                  # not -e: shards must still be stopped after Ctrl-C kills a command
[ $# -ge 4 ] || { echo "usage: executor.sh API[,API...] NAMESPACE NAME COMMAND..." >&2; exit 2; }
nodes=$1 path="/v1/namespaces/$2/executors/$3" host=$(uname -n)
shift 3
TAB=$(printf '\t') NL='
'
IFS=$NL                  # `for` splits its words into lines
ended='' closed=''       # set by a signal; the cause of `incarnation_closed`
sigints=0
trap 'ended=yes' TERM HUP
trap 'ended=yes sigints=$((sigints + 1))' INT
work=$(mktemp -d) || exit 1
trap 'rm -rf "$work"' EXIT

# Helpers

read_clock() {           # prefers uptime, because the wall clock can jump
    if [ -r /proc/uptime ] && read -r now < /proc/uptime; then
        now=${now%% *}
        now=$((${now%.*} * 100 + 1${now#*.} - 100))  # the 1 keeps 08 from being read as octal
    else
        now=$(date +%s)00
    fi
}

contains() { case $1 in *"$2"*) true ;; *) false ;; esac; }
has_exited() { [ -n "$1" ] && [ ! -d "/proc/$1" ] && ! kill -0 "$1" 2> /dev/null; }

kill_tree() {            # PID: kills a process and its descendants
    kill -s STOP "$1"
    for child in $(tr ' ' '\n' < "/proc/$1/task/$1/children" || pgrep -P "$1"); do
        kill_tree "$child"
    done
    kill -s KILL "$1"
} 2> /dev/null

# Calls. `&` makes a command, and all that it starts, ignore SIGINT and SIGQUIT, so a stop could not
# end a worker with them. bash can undo that with `trap`. Other shells need GNU env.

call() { (trap - INT QUIT; "$@") < /dev/null & }  # COMMAND...: sets $!

call sh -c 'trap "exit 0" INT; kill -s INT $$; exit 1'
if wait $!; then
    :
elif env --default-signal=INT,QUIT true 2> /dev/null; then
    set -- env --default-signal=INT,QUIT sh -c 'exec "$@"' sh "$@"  # env misreads a path with `=`
else
    echo "executor.sh: warning: calls and their workers ignore SIGINT and SIGQUIT here." \
        "Stop workers with SIGTERM, or use bash, or install GNU coreutils 8.31 or newer." >&2
fi

# Requests

send() {                 # FILE NODES PATH CURL_OPTION...: asks the first node, and sets $!
    file=$work/$1 url=${2%%,*}$path$3 timeout=$((lease_s < 10 ? lease_s * 25 : 250))
    ! contains "$3" '&wait=3s' || timeout=$((timeout + 300))
    shift 3
    curl -s -m "$((timeout / 100)).$((timeout % 100))" -H 'Content-Type: application/json' \
        -w '\n%{http_code}\n' "$@" "$url" > "$file" &
}

receive() {              # FILE PID: sets `status`, `body` and `cursor`
    status=000 body=''
    wait "$2" && { read -r body; while read -r line; do status=$line; done; } < "$work/$1"
    field cursor
    cursor=$value
    [ "$status" != 200 ] || is_number "${cursor##*:}" || status=000  # it is not from a node
}

end_requests() { for request in "$@"; do kill_tree "$request"; wait "$request"; done 2> /dev/null; }

field() {                # NAME: sets `value`, without a new process, which a busy machine delays
    value=''
    contains "$body" "\"$1\":" || return
    value=${body#*"\"$1\":"} value=${value%%[,\}]*}
    value=${value# } value=${value#\"} value=${value%\"}
}

rotate() { value=$1; ! contains "$1" , || value=${1#*,},${1%%,*}; }  # NODES: sets `value`
is_number() { case $1 in '' | *[!0-9]*) false ;; esac; }
same_cluster() { [ "${1%:*}" = "${2%:*}" ]; }
is_older() { same_cluster "$1" "$2" && [ "${1##*:}" -lt "${2##*:}" ]; }

# Shards. Each line of $shards has a phase, the PID of a running call, a limit, an epoch and a key.
#
#     held       The shard is starting or running, under the lease.
#     cancelled  It must stop by its limit, which no renewal extends. Its start may still run.
#     stoppingN  Its stop is running. It began after the script had got N SIGINTs.

each_shard() {           # FUNCTION...: may change a shard's variables; no phase removes the shard
    rows=$shards shards=''
    for row in $rows; do
        key=${row#*"$TAB"} row=${row%%"$TAB"*}
        phase=${row%% *} row=${row#* }
        pid=${row%% *} row=${row#* }
        limit=${row% *} epoch=${row#* }
        "$@"
        [ -z "$phase" ] || save_shard
    done
}

save_shard() { shards="$shards$phase $pid $limit $epoch$TAB$key$NL"; }
has_shard() { contains "$shards" "$TAB$key$NL"; }
cancel() { [ "$phase" != held ] || phase=cancelled limit=$deadline grace=$((now + 100)); }
cancel_if_not_renewed() { ! contains "$not_renewed" "\"$key\"" || cancel; }
cancel_unless_assigned() { contains "$NL$entries$NL" "${NL}run $epoch $key$NL" || cancel; }
report() { reported="$reported,\"$key\":{\"epoch\":$epoch}"; }
report_lost() { [ "$phase" != held ] || last_held="$last_held,\"$key\":$epoch"; }
kill_call() { [ -z "$pid" ] || kill_tree "$pid"; }

advance() {              # COMMAND...: notes the end of a shard's call, and begins its stop
    if has_exited "$pid"; then
        wait "$pid" 2> /dev/null
        case $phase,$?,$ended in
        "stopping$sigints",* | stopping*,0,*) phase='' must_apply=yes; return ;;
        stopping*) phase=cancelled ;;     # Ctrl-C has ended the stop too, so it is repeated
        held,[!0]*,) phase=''; return ;;  # the start has failed, and apply_set repeats it
        esac
        pid=''
    fi
    [ "$phase" != held ] || return
    limit=$((deadline < limit ? deadline : limit))  # the lease may have become shorter
    if [ -z "$pid" ]; then
        phase=stopping$sigints
        call "$@" stop "$key" "$epoch"
        read_clock
        pid=$! grace=$((now + 100))
    elif [ "$phase" = cancelled ] && [ "$now" -ge $((limit - 2 * stop_time)) ]; then
        kill_call        # the start must leave time for the stop
    fi
    # The script may have to exit at the limit, so the other shards must stop by then too.
    [ "$now" -lt $((limit - stop_time)) ] || deadline=$limit
    [ "$now" -lt "$limit" ] || is_overdue=yes
}

abort() {                # rule 4; it does not deregister, because work may still run
    echo "executor.sh: a stop has not ended within the lease" >&2
    each_shard kill_call
    end_requests $beat_pid $poll_pid $ack_pid
    rm -rf "$work"
    kill -s KILL -- "-$$" 2> /dev/null  # ends what the starts have left running
    exit 1
}

# The lease. It is valid while $minimum has the cursor that a set must reach.

join() {                 # rule 9
    incarnation=$(od -An -N8 -tx1 /dev/urandom | tr -d ' \n')
    sequence=0 joining=true closed='' ttl='' lease_s=10 stop_time=0 deadline=0 beat_at=0
    minimum='' not_renewed='' last_held='' acks=''
    : > "$work/released"
    discard_set
}

lose_lease() {
    each_shard report_lost
    each_shard cancel
    discard_set
    minimum=''
}

has_lease() {            # rule 3; it gives the lease up early enough for the stops
    read_clock
    [ -n "$minimum" ] || return
    [ -z "$ended$closed" ] && [ "$now" -lt $((deadline - stop_time)) ] && return
    lose_lease
    false
}

send_heartbeat() {
    sequence=$((sequence + 1)) reported=''
    each_shard report
    sent_at=$now sent_minimum=$minimum beat_at=$((now + (lease_s < 7 ? lease_s * 15 : 100)))
    send beat "$beat_nodes" /heartbeat -d "{\"incarnation\": \"$incarnation\",
        \"sequence\": $sequence, \"joining\": $joining, \"status\": \"active\",
        \"host\": \"$host\", \"address\": \"\", ${ttl:+\"lease_ttl_s\": $ttl,}
        \"shards\": {${reported#,}}, \"last_held\": {${last_held#,}}}"
    beat_pid=$!
}

receive_heartbeat() {
    receive beat "$beat_pid"
    beat_pid=''
    [ "$status" != 409 ] || { field cause; closed=$value; }
    [ "$status" != 200 ] || joining=false
    field lease_ttl_s
    if [ "$status" != 200 ] || ! is_number "${value%.*}" || [ "${value%.*}" = 0 ] ||
        is_older "$cursor" "$sent_minimum"; then  # rules 1 and 2
        rotate "$beat_nodes"
        beat_nodes=$value beat_at=$((sent_at + 50))
        return
    fi
    ttl=$value not_renewed=''
    contains "$body" '"not_renewed":' && not_renewed=$(
        grep -oE '"not_renewed": *\[("([^"\\]|\\.)*",? *)+' "$work/beat" | cut -d: -f2-)
    if ! has_lease || ! same_cluster "$cursor" "$minimum"; then  # rule 6
        minimum=$cursor
        discard_set
    fi
    if [ -n "$not_renewed" ]; then  # rule 5
        each_shard cancel_if_not_renewed
        is_older "$cursor" "$minimum" || minimum=$cursor
        [ -z "$after" ] || discard_set
    fi
    must_apply=yes       # repeats failed starts and lost acknowledgements
    lease_s=${ttl%.*}
    deadline=$((sent_at + lease_s * 90)) stop_time=$((lease_s * 25))  # rule 1
    nodes=$beat_nodes    # this node reaches the leader, so its sets are current
}

# Assignments. Each line of $entries has a state, an epoch and a key.

discard_set() {
    end_requests $poll_pid
    entries='' after='' poll_pid='' poll_at=0
}

send_poll() {
    send poll "$nodes" "/assignments?incarnation=$incarnation${after:+&after=$after&wait=3s}"
    poll_pid=$! poll_nodes=$nodes poll_at=$((now + 50))
}

receive_poll() {
    receive poll "$poll_pid"
    poll_pid=''
    [ "$status" != 304 ] || return
    if [ "$status" != 200 ] || ! contains "$body" '"assignments":' ||
        ! same_cluster "$cursor" "$minimum" || is_older "$cursor" "$minimum"; then  # rule 6
        rotate "$poll_nodes"
        nodes=$value
        return
    fi
    entries=$(grep -oE '"key": *"[^"\\]*", *"epoch": *[0-9]+, *"state": *"[a-z]+"' "$work/poll" |
        sed 's/"key": *"\(.*\)", *"epoch": *\([0-9]*\), *"state": *"\(.*\)"/\3 \2 \1/')
    minimum=$cursor after=$cursor last_held='' must_apply=yes
    each_shard cancel_unless_assigned
}

was_released() {         # rule 8
    # shellcheck disable=SC2013  # IFS splits into lines
    for line in $(grep -F -e " $key" "$work/released"); do
        [ "${line#* }" = "$key" ] && [ "${line%% *}" -ge "$epoch" ] && return
    done
    false
}

apply_set() {            # COMMAND...: starts shards, and collects the acknowledgements
    must_apply='' released='' prepared='' pause_at=$((now + 25))
    for entry in $entries; do
        state=${entry%% *} entry=${entry#* }
        epoch=${entry%% *} key=${entry#* }
        has_shard && continue  # rule 7: it runs, or its stop has not ended
        case $state in
        prepare) prepared="$prepared,{\"key\":\"$key\",\"epoch\":$epoch}" ;;
        release)
            was_released || printf '%s\n' "$epoch $key" >> "$work/released" || continue
            released="$released,{\"key\":\"$key\",\"epoch\":$epoch}"
            ;;
        run)
            [ "$now" -lt "$pause_at" ] || { must_apply=yes; continue; }  # heartbeats go first
            if was_released || contains "$not_renewed" "\"$key\""; then continue; fi
            has_lease || return
            call "$@" start "$key" "$epoch"
            phase=held pid=$! limit=0
            save_shard
            ;;
        esac
    done
    [ -z "$released$prepared" ] ||
        acks="\"released\": [${released#,}], \"prepared\": [${prepared#,}]"
}

send_acks() {
    send acks "$nodes" /acks -d "{\"incarnation\": \"$incarnation\", $acks}"
    ack_pid=$! ack_nodes=$nodes acks=''
}

receive_acks() {
    receive acks "$ack_pid"
    ack_pid=''
    [ "$status" != 200 ] || return
    rotate "$ack_nodes"
    nodes=$value
}

# The loop

shards='' beat_nodes=$nodes beat_pid='' poll_pid='' ack_pid='' must_apply='' grace=0
join
while :; do
    has_exited "$beat_pid" && receive_heartbeat
    has_lease && has_exited "$poll_pid" && receive_poll
    has_exited "$ack_pid" && receive_acks

    is_overdue=''
    each_shard advance "$@"
    # After a pause the limits have already passed, so a stop gets a second of grace.
    [ -n "$is_overdue" ] && [ "$now" -ge "$grace" ] && abort

    if [ -z "$ended$closed" ]; then
        has_lease && [ -n "$must_apply" ] && apply_set "$@"
        [ -z "$beat_pid" ] && [ "$now" -ge "$beat_at" ] && send_heartbeat
        has_lease && [ -z "$poll_pid" ] && [ "$now" -ge "$poll_at" ] && send_poll
        [ -z "$ack_pid" ] && [ -n "$acks" ] && send_acks
    elif [ -z "$shards$beat_pid" ]; then  # rule 7: every stop has ended
        if [ -n "$ended" ] || [ "$closed" != expired ]; then break; fi
        join
    fi
    sleep 0.1
done

end_requests $poll_pid $ack_pid
for node in $(echo "$beat_nodes" | tr , '\n'); do
    send leave "$node" "?incarnation=$incarnation" -X DELETE
    until has_exited $!; do sleep 0.1; done  # a second signal would interrupt `wait`
    receive leave $!
    [ "$status" != 204 ] || break
done
[ -n "$ended" ]          # the exit status is 1 if the incarnation was closed
