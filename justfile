# Common tasks. `just` is optional: each recipe only calls cargo or a script.

# Every check that a change must pass, or the named steps of it.
all *steps:
    .ci/run {{steps}}

# The longer checks, or the named part of them.
full *part:
    ci/full {{part}}

format:
    cargo fmt --all --check

lint:
    cargo clippy --workspace --all-targets -- -D warnings

docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

test:
    cargo test

# The long test tier.
long:
    ci/long

# The Python and the JavaScript.
scripts:
    ci/scripts

# The same two for the device that needs libpmem2: apt-get install libpmem2-dev pkg-config
lint-pmem2:
    cargo clippy --workspace --all-targets --features flexlog-node/pmem2,bench/pmem2 -- -D warnings

test-pmem2:
    cargo test -p flexlog-storage-pm --features pmem2 --lib --test quick

# The same three for the stores that workers of functions share: apt-get install postgresql redis-server
lint-stores:
    cargo clippy -p flexlog-functions --no-default-features --features postgres,valkey --all-targets -- -D warnings

docs-stores:
    RUSTDOCFLAGS="-D warnings" cargo doc -p flexlog-functions --no-default-features --features postgres,valkey --no-deps

test-stores:
    cargo test -p flexlog-functions --features postgres,valkey --test long

# The bench beside its peers: apt-get install protobuf-compiler libprotobuf-dev etcd-server nats-server
test-peers:
    cargo test -p bench --features peers --test long

# The simulators, with assertions, and the protocol's models in full.
simulate seeds="30000":
    cargo run --profile checked -p flexlog-sim -- --seeds {{seeds}}
    cargo run --profile checked -p flexlog-cache-sim -- --seeds {{seeds}}
    cargo run --profile checked -p flexlog-edge-sim -- --seeds {{seeds}}
    cargo run --profile checked -p flexlog-model

# Processes that are killed, stopped, cut off and replaced for so many seconds.
chaos seconds="300":
    ci/chaos {{seconds}}

build:
    cargo build --release -p flexlog-node -p flexlog-functions -p flexlog-cache -p flexlog-edge-node

# The Python package as a wheel, and the page in a browser: apt-get install chromium python3-venv
python: build
    ci/python "${CARGO_TARGET_DIR:-target}/release/flexlog"

# The npm package of the log, in Node.js, workerd and a browser: apt-get install chromium
javascript: build
    ci/javascript "${CARGO_TARGET_DIR:-target}/release/flexlog"

# The npm package of the cache, built anew and tested in a browser: apt-get install chromium
cache-web: build
    ci/cache-web "${CARGO_TARGET_DIR:-target}/release/flexlog" "${CARGO_TARGET_DIR:-target}/release/flexlog-cache-site"

# The static binary, the Debian package, the units and the image.
package:
    ci/package

# The guide as it is written, and the client as others get it.
guide:
    ci/guide

# The release binary as a user meets it.
drive: build
    ci/drive.sh "${CARGO_TARGET_DIR:-target}/release/flexlog"
