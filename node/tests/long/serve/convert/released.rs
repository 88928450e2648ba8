//! The conversion of a folder that the first release's program runs on.

use flexlog_testkit::release::program;

use super::*;

#[test]
fn a_folder_of_the_first_release_is_converted_only_if_stopped_and_intact() {
    let _turn = turn();
    let nodes = Plan::new(1).prepare();
    let Some(first_release) = program("flexlog", nodes.scratch()) else { return };
    if !has(&["tar", "zstd", "sha256sum"]) {
        return;
    }
    let data = nodes.dir(0);
    fs::create_dir(&data).unwrap();
    assert_refused(serve(&nodes, &["--convert"]), &data, "not a folder of `flexlog up`");
    unpack(&released("up-killed.tar.zst"), nodes.scratch());
    fs::rename(nodes.scratch().join("data"), &data).unwrap();
    assert_refused(serve(&nodes, &[]), &data, "--convert");

    let server = Server::start_at(&data, &nodes.address(0), &["--http", "none"]);
    server.run(&["color", "create", "live"]);
    let mut stream = Stream::start(&first_release, &server.address, "live");
    stream.assert_flows();
    let mut elsewhere = Command::new(binary());
    elsewhere.args(["serve", "--convert", "--listen", "127.0.0.1:0", "--http", "none", "--dir"]).arg(&data);
    let error = outcome(elsewhere, "").unwrap_err();
    assert!(error.contains("in use by another process"), "{error}");
    server.kill();

    let replica = data.join("replica-2");
    let intact = nodes.scratch().join("intact");
    fs::rename(&replica, &intact).unwrap();
    assert_refused(serve(&nodes, &["--convert"]), &data, "replica-2 has no store");
    flexlog_testkit::copy_folder(&intact, &replica);
    damage_log(&replica);
    assert_refused(serve(&nodes, &["--convert"]), &data, "damaged");
    fs::remove_dir_all(&replica).unwrap();
    fs::rename(&intact, &replica).unwrap();

    // The state after a crash just before the node's identity is written.
    let metadata = Embedded::open(data.join("metadata")).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(convert(&metadata, &Node::new("interrupted", "127.0.0.1:1"))).unwrap();
    drop(metadata);
    assert_refused(up(Path::new(binary()), &data), &data, "flexlog serve");
    assert_refused(up(&first_release, &data), &data, "");
    assert_refused(serve(&nodes, &[]), &data, "--convert");

    nodes.add_options(0, &["--convert"]);
    for _ in 0..2 {
        nodes.restart(0);
        nodes.wait_until_settled();
        stream.assert_flows();
        for line in fs::read_to_string(released("up.expected.tsv")).unwrap().lines() {
            let [color, _, sum] = line.split('\t').collect::<Vec<_>>().try_into().unwrap();
            let summed = outcome(Command::new("sha256sum"), &nodes.run(&["read", color, "--json"])).unwrap();
            assert_eq!(summed.split(' ').next(), Some(sum), "{color}");
        }
        assert_eq!(nodes.stop_and_verify().len(), 3, "a single node keeps all copies");
    }
    assert_refused(up(Path::new(binary()), &data), &data, "flexlog serve");
    assert_refused(up(&first_release, &data), &data, "");
}
