# Sourced by the scripts that measure, after they have set $program and the directory $work.

# start NAME ARGUMENTS...: waits for its first line
start() {
    : >"$work/$1.json"
    "$program" "${@:2}" >"$work/$1.json" 2>"$work/$1.log" &
    until [ -s "$work/$1.json" ]; do
        kill -0 $! 2>/dev/null || { cat "$work/$1.log" >&2 && exit 1; }
        sleep 0.1
    done
}
field() { jq -r "$2" "$work/$1.json"; }
# start_without_desk NAME OPTIONS...: starts `seriatim dev` and stops its desk, whose subscriptions would add to the measured load
start_without_desk() {
    start "$1" dev --json "${@:2}"
    pkill --parent $! --full ' desk --'
}
