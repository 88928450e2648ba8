# shellcheck shell=bash
# Runs the steps of .ci/run in lanes. Source it with the names of the steps to run, or with none for all.

chosen=" $* "
state=$(mktemp -d)
lanes=()
end_lanes() {
    for lane in "${lanes[@]}"; do
        kill -- "-$lane" 2>/dev/null || true
    done
    rm -rf "$state"
}
trap end_lanes EXIT

# Arguments: a name and a command. The command's output is printed in one piece, so that the lanes do not mix.
step() {
    local name=$1 start=$SECONDS code
    if [[ $chosen == "  " || $chosen == *" $name "* ]]; then
        echo "=== $name: ${*:2}"
        # Not as a condition, where bash would ignore failures inside a function.
        set +e
        (
            set -e
            "${@:2}"
            times >"$state/$name.times"
        ) >"$state/$name.log" 2>&1
        code=$?
        set -e
        cat "$state/$name.log"
        if ((code)); then
            ((code != 124)) || echo "=== $name: timed out; the lines above show where it was"
            {
                # The cause is often thousands of lines above the end.
                grep -a -m 5 -A 2 'panicked at' "$state/$name.log" | cut -c 1-1000 || true
                echo "=== $name: FAILED ($code), $((SECONDS - start)) s"
            } | tee -a "$state/failures"
            [[ -n ${FLEXLOG_KEEP_GOING:-} ]] || exit 1
        else
            echo "=== $name: ok, $((SECONDS - start)) s, $(processor_seconds "$state/$name.times") processor seconds"
        fi
    fi
    touch "$state/$name.done"
}

# Sums the children's user and system time in the output of `times`.
processor_seconds() {
    awk -F '[ms ]+' 'NR == 2 { printf "%d", 60 * ($1 + $3) + $2 + $4 }' "$1"
}

# Waits for a step of another lane. If that lane fails, this one is ended.
after() {
    until [[ -e $state/$1.done ]]; do sleep 1; done
}

# Runs functions side by side, all but the first at the lowest priority, until all have passed or one has failed.
run_lanes() {
    # Each in a process group of its own, so that it can be ended as a whole.
    set -m
    "$1" &
    lanes+=($!)
    for lane in "${@:2}"; do
        (
            renice -n 19 -p "$BASHPID" >/dev/null
            "$lane"
        ) &
        lanes+=($!)
    done
    set +m
    # `wait -n` can miss a lane that has already ended, and returns 127 when none is left.
    for _ in "$@"; do
        wait -n || (($? == 127))
    done
    for lane in "${lanes[@]}"; do
        wait "$lane"
    done
    if [[ -e $state/failures ]]; then
        cat "$state/failures"
        return 1
    fi
}
