# shellcheck shell=bash disable=SC2034
# The settings of .ci/run and ci/full, and the function that runs their steps. Source it in the checkout's root, with
# FLEXLOG_SEED set, and with the names of the steps to run, or with none for all.
#
# Steps run one after the other, so that no compiler takes the processor from a test that depends on time.
exec </dev/null

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR=$target CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}
# A test whose program is missing fails.
export FLEXLOG_REQUIRE_ALL=1
export FLEXLOG_SEED FLEXLOG_CHAOS_SEED=$FLEXLOG_SEED PROPTEST_RNG_SEED=$FLEXLOG_SEED
for tool in minio valkey go; do
    PATH=$PATH:$HOME/.cache/flexlog-$tool/bin
done

# Copies of the programs of the test build, which a build with other features would replace.
programs=$target/programs
features=(--features "flexlog-functions/postgres,flexlog-functions/valkey,flexlog-node/pmem2,bench/pmem2")

chosen=("$@")
known=()
summary=()
failed=0
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# Builds the tests of `cargo test`, and fills $programs.
build_tests() {
    cargo test --locked --no-run
    copy_programs examples/conformance
}

# Copies the four programs and any further files of the last build to $programs.
copy_programs() {
    mkdir -p "$programs"
    (cd "$target/debug" && cp flexlog{,-functions,-cache-site,-edge} "$@" "$programs")
}

# Arguments: the number of seeds, a simulator and its options. Each of two processes takes half of the seeds.
simulate() {
    local half=$(($1 / 2)) code=0
    "${@:2}" --seeds "$half" --from "$FLEXLOG_SEED" &
    "${@:2}" --seeds "$half" --from $((FLEXLOG_SEED + half)) || code=$?
    wait $! && return "$code"
}

# Sets `used` to the processor seconds of all commands that have ended. A subshell would count only its own.
read_processor_seconds() {
    times >"$scratch/times"
    used=$(awk -F '[ms ]+' 'NR == 2 { printf "%d", 60 * ($1 + $3) + $2 + $4 }' "$scratch/times")
}

# Arguments: a name and a command. A failure ends the run, unless FLEXLOG_KEEP_GOING is set.
step() {
    local name=$1 start=$SECONDS before code result=ok
    known+=("$name")
    [[ ${#chosen[@]} == 0 || " ${chosen[*]} " == *" $name "* ]] || return 0
    echo "=== $name: ${*:2}"
    read_processor_seconds
    before=$used
    # Not as a condition, where bash would ignore failures inside a function.
    set +e
    (
        set -e
        "${@:2}"
    )
    code=$?
    set -e
    case $code in
    0) ;;
    124) result="FAILED (timed out)" failed=1 ;;
    *) result="FAILED ($code)" failed=1 ;;
    esac
    read_processor_seconds
    summary+=("$name: $result, $((SECONDS - start)) s, $((used - before)) processor seconds")
    echo "=== ${summary[-1]}"
    [[ $code == 0 || -n ${FLEXLOG_KEEP_GOING:-} ]] || finish
}

# Prints the result and the times of each step, and exits.
finish() {
    local result=ok
    for name in "${chosen[@]}"; do
        if [[ $failed == 0 && " ${known[*]} " != *" $name "* ]]; then
            echo "$0: there is no step '$name'. Choose from: ${known[*]}" >&2
            exit 2
        fi
    done
    ((failed == 0)) || result=FAILED
    printf '    %s\n' "${summary[@]}"
    echo "=== all: $result, $SECONDS s, $used processor seconds, FLEXLOG_SEED=$FLEXLOG_SEED"
    exit "$failed"
}
