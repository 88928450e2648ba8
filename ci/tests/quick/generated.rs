//! The Rust of the protocols is what their `proto` files say. It is kept in the repository, so that a build of FlexLog needs
//! no compiler for them.

use std::fs;
use std::path::Path;

/// Writes `generated` anew where it is not what the files say, which are below the folder `proto` of that crate.
fn check(member: &str, files: &[&str], generated: &str, config: &mut prost_build::Config) {
    let member = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join(member);
    let descriptors = protox::compile(files, [member.join("proto")]).unwrap();
    let out = tempfile::tempdir().unwrap();
    config.bytes(["."]).out_dir(out.path()).compile_fds(descriptors).unwrap();

    let generated = member.join(generated);
    let now = fs::read_to_string(out.path().join(generated.file_name().unwrap())).unwrap();
    if fs::read_to_string(&generated).unwrap_or_default() != now {
        fs::write(&generated, now).unwrap();
        panic!("{} was not what the protocol says. It is now: commit it", generated.display());
    }
}

#[test]
fn published_protocol() {
    let files = ["flexlog/v1/client.proto", "flexlog/v1/node.proto", "flexlog/v1/transfer.proto"];
    // Far larger than every other answer, and rare.
    let status = ".flexlog.v1.Answer.kind.status";
    check("protocol", &files, "src/wire/flexlog.v1.rs", prost_build::Config::new().boxed(status));
}

#[test]
fn protocol_of_the_metadata() {
    let files = ["flexlog/metadata/v1/metadata.proto"];
    check("tree-config", &files, "src/stores/served/flexlog.metadata.v1.rs", &mut prost_build::Config::new());
}

#[test]
fn protocol_of_etcd() {
    check("tree-config", &["etcd/rpc.proto"], "src/stores/etcd/etcdserverpb.rs", &mut prost_build::Config::new());
}
