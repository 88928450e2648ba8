//! Backups amid the faults, each on top of the one before, and what they hold when they are restored.
//!
//! The destination is pruned after every attempt, and also has two backups of another cluster, which must stay.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Instant;

use flexlog_client::{Client, SeqNum};
use flexlog_testkit::history::read_all;
use flexlog_testkit::{On, Seeded, Server, copy_folder, folder, json_lines};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::{COLORS, Chaos, between};

pub const TAKEN: &str = "backed up";
const SMALL: [&str; 8] = ["--shards", "2", "--replicas", "1", "--area-limit", "256MiB", "--segment", "8MiB"];

/// A destination as it was at some time.
struct Backup {
    folder: TempDir,
    /// Of each of [`COLORS`]: what was acknowledged before the last backup began that succeeded.
    due: [Vec<SeqNum>; COLORS.len()],
}

/// The destination after its first backup, and in the end.
#[derive(Default)]
pub struct Backups(RefCell<Vec<Backup>>);

impl Backups {
    /// Takes them until the faults have ended and two have succeeded. Some are killed on their way.
    pub async fn take(self: Rc<Self>, chaos: Rc<Chaos>, mut seeded: Seeded) {
        let destination = folder(On::Disk).unwrap();
        let address = destination.path().to_str().unwrap().to_owned();
        let words = ["backup", &address, "--json"];
        let shared = address.clone();
        tokio::task::spawn_blocking(move || back_up_another_cluster(&shared)).await.unwrap();
        let (mut due, mut taken, begun) = (Default::default(), 0, Instant::now());
        while !chaos.is_over() || taken < 2 {
            let acknowledged = COLORS.map(|(name, ..)| chaos.load.numbers(name));
            let outcome = match seeded.below(4) {
                0 => timeout(between(&mut seeded, 0, 1000), chaos.fleet.ask(&words)).await,
                _ => Ok(chaos.fleet.ask(&words).await),
            };
            match outcome {
                Ok(Ok(printed)) => {
                    assert!(!printed.contains("omitted"), "a partial backup reported success: {printed}");
                    chaos.note(TAKEN, "the cluster", "");
                    (due, taken) = (acknowledged, taken + 1);
                    if taken == 1 {
                        let first = Backup { folder: folder(On::Disk).unwrap(), due: due.clone() };
                        copy_folder(destination.path(), first.folder.path());
                        self.0.borrow_mut().push(first);
                    }
                }
                Ok(Err(said)) => {
                    chaos.note("not backed up", "the cluster", &format!(": {said}"));
                    chaos.assert_in_time(begun, "a backup", &said);
                }
                Err(_) => chaos.note("interrupted", "a backup", ""),
            }
            chaos.fleet.ask(&["backup", &address, "--keep", "2"]).await.unwrap();
            sleep(between(&mut seeded, 200, 2500)).await;
        }
        self.0.borrow_mut().push(Backup { folder: destination, due });
    }

    /// Restores each into a new cluster, and holds it against the histories, which `client` reads and which were judged.
    pub async fn judge(&self, client: &Client) {
        let mut histories = Vec::new();
        for (name, ..) in COLORS {
            histories.push(read_all(client, name).await);
        }
        for Backup { folder: backup, due } in self.0.take() {
            let data = folder(On::Tmpfs).unwrap();
            let server = Server::start_at(data.path(), "127.0.0.1:0", &SMALL);
            let address = backup.path().to_str().unwrap();
            let listed = json_lines(&server.run(&["backup", address, "--list", "--json"]));
            assert!(listed[0]["backup"] == 1 && listed[1]["backup"] == 2, "another cluster's backup is gone");
            for backup in listed {
                server.run(&["backup", address, "--verify", "--id", &backup["backup"].to_string()]);
            }
            server.run(&["restore", address, "--of", &client.cluster().to_string()]);
            let reader = Client::connect(&server.address).await.unwrap();
            for (((name, ..), history), due) in COLORS.into_iter().zip(&histories).zip(due) {
                let restored = read_all(&reader, name).await;
                let invented = restored.iter().find(|record| history.binary_search(record).is_err());
                assert_eq!(invented, None, "{name}: a backup has what the cluster has not");
                let numbers: BTreeSet<SeqNum> = restored.iter().map(|(number, _)| *number).collect();
                let lost = due.iter().find(|number| !numbers.contains(number));
                assert_eq!(lost, None, "{name}: a backup lacks what was acknowledged before it began");
                assert!(!due.is_empty());
            }
        }
    }
}

/// Takes backups 1 and 2, of a cluster whose color has the name of one under test.
fn back_up_another_cluster(destination: &str) {
    let data = folder(On::Tmpfs).unwrap();
    let server = Server::start_at(data.path(), "127.0.0.1:0", &SMALL);
    for _ in 0..2 {
        server.run_with(&["append", COLORS[0].0], b"foreign\n");
        server.run(&["backup", destination]);
    }
}
