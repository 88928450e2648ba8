//! The memory budget for tags, and their journal through a restart, a refill and a restore.

use flexlog_protocol::{Record, Tag};
use flexlog_testkit::until;

use super::*;

/// More than two chunks of a journal, a snapshot or an image.
const TAGS: usize = 16_384;

/// A long tag that shares little with its neighbors.
fn name_of(nth: usize) -> String {
    format!("{nth:05}{:059}", 0)
}

fn has_journal(replica: &Path) -> bool {
    let mut files = std::fs::read_dir(replica.join("ssd")).into_iter().flatten().flatten();
    files.any(|file| file.path().extension().is_some_and(|it| it == "journal"))
}

#[tokio::test]
async fn tags_are_limited_by_their_budget_and_survive_in_a_journal() {
    let Some(first) = Up::start(&["--replicas", "3", "--tag-memory", "2MiB"]) else { return };
    let (data, user) = (first.data(), first.nobody());
    let log = user.client().await.color("keys").await.unwrap();
    let tags: Vec<_> = (0..TAGS).map(|at| Tag::new(name_of(at)).unwrap()).collect();
    for batch in tags.chunks(2048) {
        log.append_batch(batch.chunks(64).map(|tags| Record::with_tags("", tags.to_vec()).unwrap())).await.unwrap();
    }
    user.fails("append keys --tag another", "--tag-memory");
    until("the journal has a file", || has_journal(&data.join("replica-1")));
    first.server.terminate();

    // A copy ends with a checkpoint, so the second start reads its journal.
    std::fs::remove_dir_all(data.join("replica-1")).unwrap();
    let server = up(&data, "127.0.0.1:0", &[]).unwrap();
    let user = User::at(&server.address, &[]);
    until("the new replica has joined", || user.output("status --check", "").status.success());
    server.terminate();
    let mut inspect = Command::new(binary());
    inspect.args(["inspect", "--json"]).arg(&data);
    assert!(flexlog_testkit::outcome(inspect, "").unwrap().contains(r#""version":13"#));

    let server = up(&data, "127.0.0.1:0", &[]).unwrap();
    let user = User::at(&server.address, &[]);
    let backups = first.folder.path().join("backups");
    user.run(&format!("backup {}", backups.display()));
    let Some(second) = Up::start(&["--replicas", "1"]) else { return };
    second.nobody().run(&format!("restore {}", backups.display()));
    for user in [user, second.nobody()] {
        user.run_with(&format!("append keys --tag another --if-last {}=1.100", name_of(6400)), "line\n");
        let log = user.client().await.color("keys").await.unwrap();
        assert_eq!(log.tags_in_use().await.unwrap(), TAGS as u64 + 1);
    }
}
