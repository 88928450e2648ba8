//! Bytes of records that rot in the folders of a real cluster's replicas: readers get the right ones all the same, what is
//! damaged is written again, and only what is damaged on every replica is an error.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use flexlog_client::Client;
use flexlog_protocol::{Color, SeqNum};
use flexlog_storage_pm::ssd::{BlockPlace, DirFolder, locate};
use flexlog_testkit::{Lost, On, Server, binary, damage_log, folder, lose_end, numbers, run, text, turn};
use serde_json::{Value, json};

const PATIENCE: Duration = Duration::from_secs(60);
/// Records of 32 KiB: three segments and more.
const RECORDS: usize = 900;
/// The id of `red`, the first color.
const RED: Color = Color(1);

fn payload(i: usize) -> String {
    let words = (0..).map(|word| format!("{i:05}x{word:05}."));
    let mut line: String = words.take(32768 / 12).collect();
    line.truncate(32000);
    line
}

fn start(folder: &Path, scrub: &str) -> Server {
    let size = ["--segment", "8388608", "--area-limit", "67108864", "--high-mark", "10"];
    Server::start_at(folder, "127.0.0.1:0", &[&size[..], &["--scrub-mib-s", scrub]].concat())
}

fn replicas(server: &Server) -> Vec<Value> {
    let status: Value = serde_json::from_str(&server.run(&["status", "--json"])).unwrap();
    fn find(value: &Value, into: &mut Vec<Value>) {
        match value {
            Value::Object(fields) if fields.contains_key("ssd_files") => into.push(value.clone()),
            Value::Object(fields) => fields.values().for_each(|value| find(value, into)),
            Value::Array(values) => values.iter().for_each(|value| find(value, into)),
            _ => {}
        }
    }
    let mut found = Vec::new();
    find(&status, &mut found);
    assert_eq!(found.len(), 3, "{status}");
    found
}

fn sum(server: &Server, what: &str) -> u64 {
    replicas(server).iter().map(|replica| replica[what].as_u64().unwrap()).sum()
}

fn wait_for(server: &Server, what: &str, mut holds: impl FnMut(&[Value]) -> bool) {
    let end = Instant::now() + PATIENCE;
    loop {
        let now = replicas(server);
        if holds(&now) {
            return;
        }
        assert!(Instant::now() < end, "{what} does not come: {now:?}");
    }
}

/// A cluster with records in its areas and in SSD files, and the number of each.
fn filled(folder: &Path) -> (Server, Vec<String>) {
    filled_after(folder, "")
}

/// The same, with other lines before those records.
fn filled_after(folder: &Path, first_lines: &str) -> (Server, Vec<String>) {
    let server = start(folder, "0");
    let mut lines = first_lines.to_owned();
    lines.extend((0..RECORDS).map(|i| payload(i) + "\n"));
    let output = text(&server.run_with(&["append", "red"], lines.as_bytes()).stdout);
    let numbers = numbers(&output).into_iter().map(|(epoch, counter)| format!("{epoch}.{counter}")).collect();
    // What stands behind them tells that they were durable.
    (0..2).for_each(|_| drop(server.run_with(&["append", "blue"], b"the end\n")));
    wait_for(&server, "a move", |replicas| replicas.iter().all(|replica| replica["ssd_records"].as_u64() > Some(100)));
    (server, numbers)
}

fn flip(path: &Path, at: usize) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[!byte[0]], at as u64).unwrap();
}

/// Changes a byte of a record in a replica's area, if it is there.
fn rot_area(folder: &Path, replica: u32, i: usize) -> bool {
    let area = folder.join(format!("replica-{replica}/area"));
    let payload = payload(i);
    let at = fs::read(&area).unwrap().windows(24).position(|window| window == &payload.as_bytes()[..24]);
    at.inspect(|at| flip(&area, at + 100)).is_some()
}

/// Changes a byte in a record's block, if an SSD file of the replica has it. A record of 32 KiB has its own block.
fn rot_block(folder: &Path, replica: u32, number: &str) -> Option<BlockPlace> {
    let ssd = folder.join(format!("replica-{replica}/ssd"));
    let block = locate(&DirFolder::new(&ssd), RED, number.parse().unwrap()).pop()?;
    flip(&ssd.join(&block.file), block.body.start + 100);
    Some(block)
}

/// The same wherever a replica has it.
fn rot_all(folder: &Path, replica: u32, numbers: &[String], i: usize) {
    let is_hit = rot_area(folder, replica, i) | rot_block(folder, replica, &numbers[i]).is_some();
    assert!(is_hit, "record {i} is not found in the folder of replica {replica}");
}

/// Every connection reads from another replica, in turn.
fn reads_well(server: &Server, number: &str, i: usize) {
    for _ in 0..3 {
        assert_eq!(server.run(&["read", "red", number]).trim_end(), payload(i), "record {i}");
    }
}

fn verify(folder: &Path) -> (Option<i32>, String) {
    let mut command = Command::new(binary());
    command.arg("verify").arg(folder);
    let output = run(command, b"");
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn a_reader_gets_the_right_bytes_and_the_damage_is_mended() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, numbers) = filled(folder.path());
    // The oldest are in SSD files, the newest in the area, which the process has mapped.
    assert!(rot_block(folder.path(), 1, &numbers[3]).is_some(), "record 3 is in no SSD file");
    assert!(rot_area(folder.path(), 1, RECORDS - 2));
    for i in [3, RECORDS - 2, RECORDS - 1] {
        reads_well(&server, &numbers[i], i);
    }
    wait_for(&server, "the repair", |replicas| {
        replicas.iter().map(|replica| replica["repaired"].as_u64().unwrap()).sum::<u64>() == 2
    });
    assert_eq!((sum(&server, "damaged"), sum(&server, "lost")), (2, 0));
    let status = server.run(&["status"]).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(status.contains("2 records found damaged, 2 repaired"), "{status}");
    let (status, errors) = server.terminate();
    assert!(status.success(), "{errors}");
    assert!(errors.contains("damaged") && errors.contains(&numbers[3]), "{errors}");

    let (code, said) = verify(folder.path());
    assert_eq!(code, Some(0), "{said}");
    assert!(said.contains("note:") && said.contains(&format!("/{} is damaged", numbers[3])), "{said}");
    let server = start(folder.path(), "0");
    for i in [3, RECORDS - 2] {
        reads_well(&server, &numbers[i], i);
    }
    assert_eq!(sum(&server, "damaged"), 0, "it was written again for good");
}

fn members(server: &Server) -> Value {
    let status: Value = serde_json::from_str(&server.run(&["status", "--json"])).unwrap();
    status["shards"][0]["members"].clone()
}

#[test]
fn replicas_whose_folders_are_gone_are_replaced_as_long_as_one_is_left() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let gone = |replica: u32| fs::remove_dir_all(folder.path().join(format!("replica-{replica}"))).unwrap();
    let (server, numbers) = filled(folder.path());
    assert!(server.terminate().0.success());
    // First one, then all that were there at first.
    for (lost, left) in [(&[2][..], [1, 3, 4]), (&[1, 3], [4, 5, 6])] {
        lost.iter().copied().for_each(gone);
        let server = start(folder.path(), "0");
        wait_for(&server, "the new view", |_| members(&server) == serde_json::json!(left));
        for i in [0, 300, RECORDS - 1] {
            reads_well(&server, &numbers[i], i);
        }
        server.run_with(&["append", "red"], b"it goes on\n");
        let (status, errors) = server.terminate();
        assert!(status.success() && errors.contains("takes the place of replica"), "{errors}");
    }
    [4, 5, 6].into_iter().for_each(gone);
    let mut command = Command::new(binary());
    command.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(folder.path());
    let output = run(command, b"");
    let said = text(&output.stderr);
    assert!(output.status.code() == Some(1) && said.contains("the folders of all its replicas are gone"), "{said}");
}

#[test]
fn damage_that_nobody_reads_is_found_and_what_is_damaged_everywhere_is_named() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, numbers) = filled(folder.path());
    assert!(server.terminate().0.success());
    rot_all(folder.path(), 1, &numbers, 5);
    rot_all(folder.path(), 2, &numbers, RECORDS - 50);
    (1..=3).for_each(|replica| rot_all(folder.path(), replica, &numbers, 7));
    let (code, said) = verify(folder.path());
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains(&format!("/{} is damaged", numbers[5])), "{said}");

    let server = start(folder.path(), "4000");
    wait_for(&server, "the end of a pass", |replicas| {
        replicas.iter().all(|replica| {
            replica["scrub_passes"].as_u64() > Some(0) && replica["scrubbed_bytes"].as_u64() > Some(1 << 24)
        })
    });
    wait_for(&server, "the repair", |replicas| {
        replicas.iter().map(|replica| replica["repaired"].as_u64().unwrap()).sum::<u64>() == 2
    });
    // Each replica has found that for itself.
    wait_for(&server, "the loss", |replicas| replicas.iter().all(|replica| replica["lost"].as_u64() == Some(1)));
    for i in [5, RECORDS - 50] {
        reads_well(&server, &numbers[i], i);
    }
    let said = server.fails(&["read", "red", &numbers[7]], b"", 1);
    assert!(said.contains(&format!("/{}", numbers[7])) && said.contains("no other member"), "{said}");
    reads_well(&server, &numbers[8], 8);
}

#[test]
fn a_compressed_block_is_repaired_whole_and_reported_once() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let lines: String = (0..3000).map(|i| format!("line {i}\n")).collect();
    let (server, numbers) = filled_after(folder.path(), &lines);
    assert!(server.terminate().0.success());
    let block = rot_block(folder.path(), 1, &numbers[1500]).unwrap();
    assert_eq!((block.is_compressed, block.records.len()), (true, 1024));

    // The second pass meets the same block, but finds the repaired copies.
    for (records, warnings) in [(1024, 1), (0, 0)] {
        let server = start(folder.path(), "4000");
        wait_for(&server, "the end of a pass", |all| all.iter().all(|it| it["scrub_passes"].as_u64() > Some(0)));
        wait_for(&server, "the repair", |_| sum(&server, "repaired") == records);
        for _ in 0..3 {
            assert_eq!(server.run(&["read", "red", &numbers[2047]]).trim_end(), "line 2047");
        }
        assert_eq!((sum(&server, "damaged"), sum(&server, "lost")), (records, 0));
        let errors = server.terminate().1;
        let counts = ["found a damaged record", "was written again"].map(|line| errors.matches(line).count());
        assert_eq!(counts, [warnings; 2], "{errors}");
    }
    let (code, said) = verify(folder.path());
    assert_eq!(code, Some(0), "{said}");
}

#[test]
fn a_backup_skips_and_names_lost_records_until_they_are_repaired() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let data = &folder.path().join("data");
    let backups = &folder.path().join("backups").display().to_string();
    let lines: String = (0..3000).map(|i| format!("line {i}\n")).collect();
    let (server, numbers) = filled_after(data, &lines);
    assert!(server.terminate().0.success());
    let [_, second, _] = [1, 2, 3].map(|replica| rot_block(data, replica, &numbers[1500]).unwrap());
    for replica in 1..=3 {
        // The other replicas have this one.
        rot_block(data, replica, &numbers[3010 + replica as usize]).unwrap();
    }

    let server = start(data, "0");
    let named = format!("records {} to {} of 'red'", numbers[1024], numbers[2047]);
    let error = server.fails(&["backup", backups], b"", 1);
    assert!(error.contains(&named), "{error}");
    assert_eq!(sum(&server, "lost"), 1024);
    flexlog_testkit::until("the check fails", || !run(server.command(&["status", "--check"]), b"").status.success());
    let back_up = || {
        let taken: Value =
            serde_json::from_str(&server.run(&["backup", backups, "--allow-partial", "--json"])).unwrap();
        json!([taken["whole"], taken["new_records"] == 0, taken["lost_records"]])
    };
    assert_eq!(back_up(), json!([false, true, [{ "color": "red", "first": numbers[1024], "last": numbers[2047] }]]));
    let restore =
        |name| text(&server.run_with(&["restore", backups, "--color", "red", "--rename", name, "--json"], b"").stdout);
    assert!(restore("partial").contains(&format!(r#""records":{}"#, numbers.len() - 1024)));

    // A second flip undoes the first.
    flip(&data.join("replica-2/ssd").join(&second.file), second.body.start + 100);
    assert_eq!(back_up(), json!([true, false, null]));
    assert!(restore("whole").contains(&format!(r#""records":{}"#, numbers.len())));
    server.run(&["color", "delete", "red", "--yes"]);
    flexlog_testkit::until("the check passes", || run(server.command(&["status", "--check"]), b"").status.success());
}

/// Kafka's offsets are derived from the first and the last record of each epoch.
#[test]
fn a_restore_keeps_the_edges_of_the_epochs_that_a_lost_block_spans() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let data = &folder.path().join("data");
    let backups = &folder.path().join("backups").display().to_string();
    let server = start(data, "0");
    let earlier = text(&server.run_with(&["append", "red"], b"a\nb\nc\n").stdout);
    let earlier: Vec<SeqNum> = earlier.lines().map(|number| number.parse().unwrap()).collect();
    assert!(server.terminate().0.success());
    let (server, later) = filled_after(data, &"line\n".repeat(2000));
    assert!(server.terminate().0.success());
    for replica in 1..=3 {
        assert_eq!(rot_block(data, replica, &earlier[0].to_string()).unwrap().records.len(), 1024);
    }

    let server = start(data, "0");
    server.run(&["backup", backups, "--allow-partial"]);
    server.run(&["restore", backups, "--color", "red", "--rename", "restored"]);
    let extents = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let client = Client::connect(&server.address).await.unwrap();
        client.existing_color("restored").await.unwrap().removed_extents().await.unwrap()
    });
    assert_eq!(extents, [earlier[0]..=earlier[2], later[0].parse().unwrap()..=later[1020].parse().unwrap()]);
}

/// Damage that is there before the replica knows what is settled.
#[test]
fn what_is_damaged_at_the_start_is_mended_at_once() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, _) = filled(folder.path());
    assert!(server.terminate().0.success());
    // In more than one replica, at different places.
    for (replica, i) in [(1, RECORDS - 3), (2, RECORDS - 2), (2, RECORDS - 9), (3, RECORDS - 5)] {
        assert!(rot_area(folder.path(), replica, i));
    }
    // Without a scrub: the opening has found it.
    let server = start(folder.path(), "0");
    wait_for(&server, "the repair", |replicas| {
        replicas.iter().map(|replica| replica["repaired"].as_u64().unwrap()).sum::<u64>() == 4
    });
    assert_eq!((sum(&server, "damaged"), sum(&server, "lost")), (4, 0));
    assert!(server.terminate().0.success());
    let (code, said) = verify(folder.path());
    assert_eq!(code, Some(0), "{said}");
}

#[test]
fn a_cluster_in_one_process_starts_without_a_replica_that_is_not_whole() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let replica = |id: u32| folder.path().join(format!("replica-{id}"));
    let (server, numbers) = filled(folder.path());
    assert!(server.terminate().0.success());
    // The end of a log is had again from the others, also where two lack it.
    lose_end(&replica(1), Lost::Entries(3));
    lose_end(&replica(3), Lost::Segment);
    let server = start(folder.path(), "0");
    server.run_with(&["append", "red"], b"it goes on\n");
    wait_for(&server, "the view", |_| members(&server) == serde_json::json!([1, 2, 3]));
    (0..3).for_each(|_| reads_well(&server, &numbers[RECORDS - 1], RECORDS - 1));
    assert!(server.terminate().0.success());

    // What says what is in the area is damaged: the store does not open.
    damage_log(&replica(2));
    let server = start(folder.path(), "0");
    server.run_with(&["append", "red"], b"and on\n");
    let status = server.run(&["status"]);
    assert!(status.contains("replica-2/area is damaged at byte"), "{status}");
    wait_for(&server, "the view", |_| members(&server) == serde_json::json!([1, 3]));
    let (status, errors) = server.terminate();
    assert!(status.success() && errors.contains("starts without this replica"), "{errors}");

    // The step that was named.
    fs::remove_dir_all(replica(2)).unwrap();
    let server = start(folder.path(), "0");
    wait_for(&server, "the view", |_| members(&server) == serde_json::json!([1, 3, 4]));
    assert!(server.run(&["read", "red", "--from", "0.0"]).ends_with("it goes on\nand on\n"));
}
