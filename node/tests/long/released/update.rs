//! A cluster of the first release is updated one process at a time, while clients of both releases use it.

use std::cell::Cell;
use std::io::Write as _;
use std::num::NonZeroU32;
use std::path::Path;
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use flexlog_client::ColorSpec;
use flexlog_testkit::fleet::{Fleet, Metadata, Plan, REPLICAS, SHARDS};
use flexlog_testkit::load::Load;
use flexlog_testkit::{On, folder, turn};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout;

use super::finalize::contents;

/// Of the current client: name, owner, width.
const COLORS: [(&str, &str, u32); 3] = [("of-leaf", "leaf-1", 1), ("of-root", "root", 1), ("wide", "inner", 2)];
const PACE: Duration = Duration::from_millis(100);

/// The released program appends lines one by one, and reads all of them back each time. Gives them.
async fn use_released(fleet: &Fleet, is_over: &Cell<bool>) -> String {
    let (program, mut lines) = (fleet.released.as_ref().unwrap(), String::new());
    while !is_over.get() {
        let (line, (input, mut pipe)) = (format!("line {}\n", lines.len()), std::io::pipe().unwrap());
        pipe.write_all(line.as_bytes()).unwrap();
        drop(pipe);
        fleet.ask_as(program, &["append", "old"], input.into()).await.unwrap();
        lines += &line;
        assert_eq!(fleet.ask_as(program, &["read", "old"], Stdio::null()).await.as_ref(), Ok(&lines));
    }
    lines
}

/// What needs all processes to be updated.
async fn changes(fleet: &Fleet, backup: &Path) -> [Result<String, String>; 3] {
    [
        fleet.ask(&["color", "move", "of-leaf", "--owner", "leaf-2"]).await,
        fleet.ask(&["backup", backup.to_str().unwrap()]).await,
        fleet.apply().await,
    ]
}

async fn update(fleet: &Fleet, backup: &Path) {
    let (patience, released) = (fleet.patience(), fleet.released.as_ref().unwrap());
    let client = fleet.client(0, patience).await;
    for (name, owner, width) in COLORS.into_iter().chain([("old", "root", 2)]) {
        client.ensure_color(ColorSpec::new(name).owner(owner).width(NonZeroU32::new(width))).await.unwrap();
    }
    let (load, mut tasks) = (Rc::new(Load::new(COLORS.iter().map(|(name, ..)| *name))), Vec::new());
    for (name, ..) in COLORS {
        tasks.push(spawn_local(Rc::clone(&load).write(client.clone(), name, 2, PACE, true)));
        tasks.push(spawn_local(Rc::clone(&load).tail(client.clone(), name)));
        tasks.push(spawn_local(Rc::clone(&load).ask(client.clone(), name, 2 * PACE)));
    }
    fleet.invite(0);
    let is_over = Cell::new(false);
    let operate = async {
        let mut drained = 0;
        for at in fleet.order_of_update() {
            load.grow(2, patience).await;
            // The commands ask the first replica: once it is of the first release, and once it knows of others that are.
            if fleet.replicas_of(0)[..2].contains(&at) {
                for outcome in changes(fleet, backup).await {
                    let said = outcome.unwrap_err();
                    assert!(said.contains("an earlier release") && said.contains("update"), "{said}");
                }
            }
            drained += usize::from(fleet.update(at).await);
        }
        assert_eq!(drained, SHARDS * (1 + REPLICAS));
        for outcome in changes(fleet, backup).await {
            outcome.unwrap();
        }
        load.grow(2, patience).await;
        is_over.set(true);
    };
    let ((), lines) = tokio::join!(operate, use_released(fleet, &is_over));
    load.stop();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(load.not_appended.get(), 0, "appends have failed");
    load.judge(&[client.clone(), fleet.client(REPLICAS, patience).await]).await;
    assert_eq!(fleet.ask(&["read", "old"]).await, Ok(lines));
    assert_eq!(client.color_info("of-leaf").await.unwrap().owner, "leaf-2");
    let moved = fleet.ask_as(released, &["read", "of-leaf"], Stdio::null()).await.unwrap();
    assert_eq!(fleet.ask(&["read", "of-leaf"]).await, Ok(moved));

    // Only the root has the metadata in its folder. Any other waits for metadata that it can read, and serves nothing.
    assert_refused(fleet, "replica-2", "the metadata in it cannot be read").await;
    assert_refused(fleet, "root", "format 7").await;
    let log = fleet.client(0, patience).await.existing_color("wide").await.unwrap();
    log.append("after the attempts to go back").await.unwrap();
}

/// The first release says `why` in place of a process, and leaves its folder as it is.
async fn assert_refused(fleet: &Fleet, name: &str, why: &str) {
    let at = fleet.slot(name);
    fleet.stop(at).await;
    let (before, mut back) = (contents(&fleet.folder_of(at)), tokio::process::Command::from(fleet.as_released(at)));
    let mut child = back.stdin(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let (mut lines, mut said) = (BufReader::new(child.stderr.take().unwrap()).lines(), String::new());
    while !said.contains(why) {
        let Ok(Ok(Some(line))) = timeout(fleet.patience(), lines.next_line()).await else { panic!("{name}: {said}") };
        said += &line;
    }
    child.kill().await.unwrap();
    assert!(contents(&fleet.folder_of(at)) == before, "the first release has changed the folder of {name}");
    fleet.run_until_ready(at).await;
}

#[test]
fn a_cluster_is_updated_under_load_and_then_refuses_the_release() {
    let _turn = turn();
    // A thread of its own: it stays in the client's namespace.
    let test = std::thread::spawn(|| {
        let Some(backup) = folder(On::Disk) else { return };
        let plan = Plan { is_quic: false, metadata: Metadata::InRoot, is_released: true, has_small_areas: false };
        let Some(fleet) = Fleet::start(plan) else { return };
        if let Some(net) = &fleet.net {
            net.enter_client();
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        LocalSet::new().block_on(&runtime, update(&fleet, backup.path()));
    });
    test.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}
