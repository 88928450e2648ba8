//! Full disks are no dead end: `serve` and `up` on small volumes that appends or other programs fill.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flexlog_protocol::disk::space::Space;
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::{Seeded, Server, free_addresses, json_lines, memory_folder, outcome, skipped, turn, until};

use crate::kafka::client::{self as kafka, Kafka, or_code, s};

pub(crate) const SMALL_AREA: [&str; 4] = ["--area-limit", "25MiB", "--segment", "8MiB"];
const LINE_BYTES: usize = 10_000;

/// A mounted tmpfs.
pub(crate) struct Volume(PathBuf);

impl Volume {
    pub(crate) fn mount(path: &Path, mib: u64) -> Option<Self> {
        fs::create_dir_all(path).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "none"]).arg(path);
        if let Err(error) = outcome(mount, "") {
            skipped(&format!("no right to mount a tmpfs: {error}"));
            return None;
        }
        Some(Self(path.to_owned()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn used(&self) -> u64 {
        let space = self.space();
        space.total - space.available
    }

    /// Resizes it so that `bytes` are free beyond the reserve, and returns the bytes in use.
    pub(crate) fn leave(&self, bytes: u64) -> u64 {
        // This fails if a writer has passed the new size meanwhile.
        until("the volume is resized", || {
            let used = self.used();
            // A size of 0 would be unlimited.
            let size = ((used + bytes) * 32 / 31).max(1);
            let mut mount = Command::new("mount");
            mount.args(["-o", &format!("remount,size={size}")]).arg(&self.0);
            outcome(mount, "").map(|_| used)
        })
    }

    /// Takes all free space, as another program would.
    fn fill(&self) {
        let mut file = File::options().create(true).append(true).open(self.0.join("other")).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }

    fn space(&self) -> Space {
        Space::at(&self.0).unwrap()
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// 2 MB of lines that hardly compress, all with the key `k`.
fn lines() -> String {
    let mut random = Seeded::new(1);
    let mut input = String::new();
    for _ in 0..200 {
        let bytes: Vec<u8> = (0..LINE_BYTES / 4 * 3).map(|_| random.draw() as u8).collect();
        input.push_str("k=");
        BASE64_STANDARD.encode_string(bytes, &mut input);
        input.push('\n');
    }
    input
}

/// Appends to the color `logs` until that is refused.
fn append_until_full(command: impl Fn(&[&str]) -> Command) {
    let input = lines();
    until("storage is full", || {
        let appended = outcome(command(&["append", "logs", "--quiet", "--timeout", "3s"]), &input);
        appended.is_err_and(|error| error.contains("storage is full"))
    });
}

/// Three nodes with a volume each, and one record in `orders`.
fn cluster(mib: u64) -> Option<(Nodes, Vec<Volume>)> {
    let nodes = Plan::new(3).options(&SMALL_AREA).prepare();
    let volumes = nodes.all().map(|node| Volume::mount(&nodes.dir(node), mib)).collect::<Option<_>>()?;
    for node in nodes.all() {
        nodes.restart(node);
        nodes.wait_until_listening(node);
    }
    nodes.run(&["cluster", "init", "--shards", "1", "--timeout", "2m"]);
    nodes.wait_until_settled();
    nodes.run_with(&["append", "orders"], "kept\n");
    Some((nodes, volumes))
}

#[test]
fn full_nodes_restart_and_a_limit_of_bytes_frees_them() {
    let _turn = turn();
    let Some((nodes, volumes)) = cluster(40) else { return };
    append_until_full(|words| nodes.command(words));
    for node in nodes.all() {
        nodes.kill(node);
        let space = volumes[node].space();
        assert!(space.available >= space.reserve() / 2, "{space:?}");
        fs::write(nodes.stores(node)[0].join("compaction.json"), "").unwrap();
        volumes[node].fill();
    }
    nodes.change_address(2);
    for node in nodes.all() {
        nodes.restart(node);
    }
    assert_eq!(nodes.wait_until("a read", || nodes.try_run(&["read", "orders"])), "kept\n");
    append_until_full(|words| nodes.command(words));
    nodes.run(&["color", "set", "logs", "--max-bytes", "1MB"]);
    nodes.wait_until("an append", || outcome(nodes.command(&["append", "orders"]), "next\n"));
    assert!(nodes.run(&["read", "logs"]).lines().count() >= 1_000_000 / LINE_BYTES);
    nodes.wait_until_settled();
    assert!(nodes.all().all(|node| !nodes.log(node).contains("is lost")));
}

#[test]
fn transactions_end_on_a_full_disk() {
    let _turn = turn();
    let (folder, address) = (memory_folder(), free_addresses(1).remove(0));
    let Some(volume) = Volume::mount(folder.path(), 150) else { return };
    let options = [&SMALL_AREA[..], &["--shards", "1", "--kafka", &address]].concat();
    let server = Server::start_at(&volume.path().join("data"), "127.0.0.1:0", &options);
    let mut client = Kafka::connect(&address);
    client.create("t");
    let producers = ["committed", "aborted", "forgotten", "replaced", "overdue"].map(|id| {
        let it = client.call(4, &kafka::init_request(id, if id == "overdue" { 30_000 } else { 3_600_000 }));
        let own = (id, it.producer_id.0, it.producer_epoch);
        client.call(3, &kafka::add_partitions_request(own, "t", &[0]));
        client.call(3, &kafka::add_offsets_request(own, id));
        client.call(3, &kafka::transactional_commit_request(own, id, "t", 7));
        let batch = kafka::transactional_batch((own.1, own.2, 0), &[("k".to_owned(), Some(id.to_owned()))]);
        client.send(9, &kafka::produce_request("t", batch).with_transactional_id(Some(s(id))));
        client.produced().unwrap();
        own
    });
    volume.fill();
    append_until_full(|words| server.command(words));
    assert!(server.fails(&["append", "t"], b"small\n", 1).contains("storage is full"));

    for (own, commits) in [(producers[0], true), (producers[1], false)] {
        until("the transaction ends", || or_code(client.call(3, &kafka::end_request(own, commits)).error_code, ()));
    }
    server.run(&["transaction", "abort", "forgotten"]);
    client.call(4, &kafka::init_request("replaced", 1000));
    until("all transactions are finished", || server.run(&["transaction", "list", "--json"]).is_empty());
    assert_eq!(server.run(&["read", "t"]).trim(), "committed");
    assert_eq!(["committed", "aborted"].map(|group| client.committed(group, "t")), [Ok(7), Ok(-1)]);

    // Imitations get only a bounded space.
    let imitation = format!("{}\n", "x".repeat(300_000));
    let append =
        || outcome(server.command(&["append", "logs", "--header", "kafka.ending=", "--timeout", "3s"]), &imitation);
    assert_eq!([(); 4].map(|()| append().is_ok()), [true, true, true, false]);
}

#[test]
fn removed_records_free_full_nodes_and_one_that_returns() {
    let _turn = turn();
    for options in [["--tag", "old"], ["--key-separator", "="]] {
        let Some((nodes, volumes)) = cluster(70) else { return };
        append_until_full(|words| nodes.command(&[words, &options].concat()));
        // A replica that was full before the others may be outside the view, and cannot replace one of them.
        let is_behind = |node: &usize| nodes.listed(*node).is_ok_and(|listed| listed["state"] == "behind");
        let away = nodes.all().find(is_behind).unwrap_or(2);
        nodes.kill(away);
        let last = nodes.wait_until("a read", || nodes.try_run(&["tail", "logs", "--last", "1", "--json"]));
        let last = json_lines(&last).remove(0);
        nodes.wait_until("the removal", || match options[0] {
            "--tag" => nodes.try_run(&["trim", "logs", last["number"].as_str().unwrap(), "--tag", "old"]),
            _ => nodes.try_run(&["color", "set", "logs", "--compact"]),
        });
        nodes.wait_until("free space", || {
            nodes.all().all(|node| node == away || volumes[node].space().available > 30 << 20)
        });
        let input = lines();
        for _ in 0..8 {
            nodes.wait_until("an append", || outcome(nodes.command(&["append", "new", "--quiet"]), &input));
        }
        nodes.restart(away);
        nodes.wait_until_settled();
        assert_eq!(nodes.run(&["read", "orders"]), "kept\n");
        assert!(nodes.all().all(|node| !nodes.log(node).contains("is lost")));
    }
}

#[test]
fn the_metadata_changes_without_end_on_disks_that_stay_full() {
    let _turn = turn();
    let Some((nodes, volumes)) = cluster(40) else { return };
    // This voter will need a snapshot.
    nodes.kill(2);
    // Together they are more than the journal has allocated.
    for round in 0..500 {
        for volume in &volumes {
            volume.fill();
        }
        // Each quote takes two bytes in the journal.
        let label = format!("round={round:04}{}", "\"".repeat(1000));
        let words = ["color", "labels", "orders", "--set", &label];
        nodes.wait_until("a change", || nodes.try_run(&words));
    }
    nodes.restart(2);
    nodes.wait_until_ready(2);
    nodes.kill(0);
    nodes.kill(1);
    nodes.restart(1);
    let labels = nodes.wait_until("a leader", || nodes.try_run(&["color", "labels", "orders"]));
    assert!(labels.contains("0499"), "{labels}");
    nodes.run(&["color", "delete", "orders", "--yes"]);
}

#[test]
fn replicas_that_share_a_full_volume_resume_after_a_trim_or_a_deletion() {
    let _turn = turn();
    for is_filled_first in [false, true] {
        let folder = memory_folder();
        let Some(volume) = Volume::mount(folder.path(), 100) else { return };
        // The areas may grow beyond the volume.
        let start =
            || Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--segment", "8MiB", "--shards", "1"]);
        let server = start();
        server.run_with(&["append", "orders"], b"kept\n");
        if is_filled_first {
            volume.fill();
        }
        append_until_full(|words| server.command(words));
        server.kill();
        if !is_filled_first {
            // As an older program leaves it: without space for the metadata.
            let journal = folder.path().join("data/metadata/journal");
            fs::remove_file(journal.with_extension("spare")).unwrap();
            fs::write(&journal, fs::read(&journal).unwrap()).unwrap();
        }
        volume.fill();

        let server = start();
        assert_eq!(server.run(&["read", "orders"]), "kept\n");
        let last = json_lines(&server.run(&["tail", "logs", "--last", "1", "--json"])).remove(0);
        server.run(&["trim", "logs", last["number"].as_str().unwrap()]);
        until("an append after the trim", || outcome(server.command(&["append", "orders"]), "trimmed\n"));
        append_until_full(|words| server.command(words));
        volume.fill();
        server.run(&["color", "delete", "logs", "--yes"]);
        until("an append after the deletion", || outcome(server.command(&["append", "orders"]), "deleted\n"));
        assert_eq!(server.run(&["read", "orders"]), "kept\ntrimmed\ndeleted\n");
        let (status, errors) = server.terminate();
        assert!(status.success(), "{errors}");
    }
}
