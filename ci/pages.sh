# shellcheck shell=bash disable=SC2034,SC2154,SC2164
# Functions that run the pages of docs/start. The caller sets `checkout`, a temporary `folder`, and for a cluster
# `program`; it then calls `stop` on exit.
server=''

fail() {
    echo "${0##*/}: FAILED: $1" >&2
    exit 1
}
stop() {
    [[ -z $server ]] || { kill "$server" && wait "$server"; }
    server=''
}
# Starts an empty cluster, and sets `address`.
serve() {
    stop
    rm -rf "$folder/data"
    exec 3< <(exec "$program" up --dir "$folder/data" --listen 127.0.0.1:0 --http none --shards 1 --replicas 1)
    server=$!
    read -r -t 120 _ address <&3
}
# Prints a tutorial's code blocks of one language: all of them, or only the nth.
blocks() {
    awk -v fence="\`\`\`$2" -v nth="${3:-0}" '
        /^```/ { inside = ($0 == fence && (++count == nth || !nth)); next }
        inside' "$checkout/docs/start/$1"
}
# Arguments: a tutorial, and a command that must print its output.
prints_as() {
    "${@:2}" >"$folder/printed"
    diff <(blocks "$1" text) "$folder/printed" || fail "$1 shows another output than its program prints"
}
# Runs a tutorial's second shell block, which builds and runs its program, against an empty cluster.
run_tutorial() {
    serve
    prints_as "$1" bash -ec "$(blocks "$1" sh 2 | sed "s/127.0.0.1:7480/$address/")"
}
use_prefix() {
    export PKG_CONFIG_PATH=$1/lib/pkgconfig LD_LIBRARY_PATH=$1/lib
}

# Commits the checkout's files, also the uncommitted ones, to a repository in this folder, and sets `url`.
snapshot() {
    export GIT_CONFIG_GLOBAL=$folder/gitconfig
    cat >"$GIT_CONFIG_GLOBAL" <<END
[user]
name = test
email = test@flexlog.invalid
[protocol]
allow = never
[protocol "file"]
allow = always
[url "file://$1/"]
insteadOf = https://flexlog.invalid/
END
    local git=(git -C "$checkout" --git-dir "$1/flexlog.git" --work-tree "$checkout")
    [[ -d $1/flexlog.git ]] || git init --quiet --bare --initial-branch main "$1/flexlog.git"
    "${git[@]}" add --all
    "${git[@]}" diff --cached --quiet || "${git[@]}" commit --quiet --message snapshot
    url=file://$1/flexlog.git
}

c_tutorial() {
    mkdir "$folder/c"
    cd "$folder/c"
    blocks c.md c >shop.c
    run_tutorial c.md
}

# Argument: the folder of the build cache.
use_go() {
    # Go keeps its settings in the configuration folder. Modules come from the snapshot, or from nowhere.
    export XDG_CONFIG_HOME=$folder/config GOCACHE=$1 GOMODCACHE=$folder/modules
    export CGO_ENABLED=1 CC=cc GOTOOLCHAIN=local GOPROXY=off GOPRIVATE=flexlog.invalid GOWORK=off
    export GOFLAGS="${GOFLAGS:-} -modcacherw -buildvcs=false"
    go telemetry off
}

# Argument: the folder of the module. If it is empty, the module comes from the snapshot.
go_tutorial() {
    mkdir "$folder/shop"
    cd "$folder/shop"
    blocks go.md go >main.go
    gofmt -d . | diff /dev/null - || fail "run gofmt on the program of go.md"
    local replacement=${1:-flexlog.invalid/flexlog.git/client/go@HEAD}
    bash -ec "$(blocks go.md sh 1 | sed "s|REPOSITORY/client/go@HEAD|$replacement|")"
    run_tutorial go.md
}
