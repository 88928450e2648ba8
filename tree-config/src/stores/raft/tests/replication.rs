//! Rare cases of replication and elections, which every version of openraft must pass.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use openraft::RaftLogReader;
use openraft::raft::linearizable_read::Linearizer;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use tokio::time::{sleep, timeout};

use super::super::journal::{Change, Contents, apply};
use super::super::marks::Marks;
use super::super::member::Member;
use super::super::storage::Storage;
use super::super::wire::Rpc;
use super::super::{LogId, Membership, SnapshotMeta, Vote};
use super::entry;
use super::world::{DETECT, World, must, simulated, voters};
use crate::conformance::{join, set};
use crate::stores::journal::Inner;
use crate::stores::journal::state::State;
use crate::{Metadata, Revision, operations};

fn log_id(term: u64, index: u64) -> LogId {
    entry(term, index, term).log_id
}

/// A member with an empty journal, to which only the test sends requests.
async fn new_member(world: &std::sync::Arc<World>, at: usize) -> Member {
    Member::start(Storage::create(&world.folder(at), 1).unwrap(), world.locator(at)).await.unwrap()
}

/// Sends entries of the leader of `term`, which follow those of term 2. Only entries of term 2 raise the revision.
async fn append(member: &Member, term: u64, indexes: Range<u64>, leader_commit: Option<LogId>) {
    let vote = Vote::new_committed(term, 1);
    let prev_log_id = indexes.start.checked_sub(1).map(|index| log_id(2, index));
    let entries = indexes.map(|index| entry(term, index, 2)).collect();
    let rpc = Rpc::Append {
        vote,
        prev_log_id,
        entries,
        leader_commit,
        marks: Marks::new(),
        stamps: Vec::new(),
        tenure: None,
    };
    assert_eq!(member.answer(rpc, &mut String::new()).await.unwrap(), "Success");
}

/// Sends the snapshot of the entries of term 2 up to `last`.
async fn install(member: &Member, last: u64) {
    let mut inner = Inner::new(State::default());
    for index in 0..=last {
        apply(&mut inner, entry(2, index, 2));
    }
    let mut bytes = Vec::new();
    crate::stores::journal::file::write_snapshot(&inner.state, &mut bytes).unwrap();
    let mut text = String::from_utf8(bytes).unwrap();
    let meta = SnapshotMeta { last_log_id: Some(log_id(2, last)), ..SnapshotMeta::default() };
    let rpc = Rpc::Install {
        vote: Vote::new_committed(2, 1),
        meta,
        bytes: text.len(),
        marks: Marks::new(),
        tenures: Vec::new(),
    };
    member.answer(rpc, &mut text).await.unwrap();
}

async fn revision_at(world: &World, member: &Member, last: LogId) -> Revision {
    world.until("applied", || (member.storage.applied() == Some(last)).then(|| member.status().revision)).await
}

#[test]
fn a_follower_at_a_new_address_gets_entries_from_the_same_leader() {
    simulated(async {
        let world = World::start(3, 0).await;
        let store = world.client();
        let follower = (world.leader().await + 1) % 3;
        let mut moved = voters(0..3);
        moved[follower].address = "7".to_owned();
        world.relocate(follower, 7).await;
        must(&store, async |store| operations::set_voters(store, |_| moved.clone()).await).await;
        let revision = must(&store, async |store| store.commit(set("a", 1)).await).await;
        world.until("copied", || (world.host(7).status().revision == revision).then_some(())).await;
    });
}

#[test]
fn a_commit_waits_for_late_heartbeats() {
    simulated(async {
        let world = World::start(3, 0).await;
        let store = world.client();
        let leader = world.leader().await;
        world.slow_down(leader, DETECT / 100);
        let revision = store.commit(set("a", 1)).await.unwrap();
        // Cut off from each other too, the followers cannot elect a new leader.
        (1..3).for_each(|offset| world.cut((leader + offset) % 3, false));
        sleep(DETECT * 5 / 4).await;
        let heal = async {
            sleep(DETECT / 4).await;
            world.heal();
        };
        assert_eq!(tokio::join!(store.commit(set("a", 2)), heal).0.unwrap(), revision.next());
    });
}

#[test]
fn a_snapshot_may_end_inside_the_log() {
    simulated(async {
        let world = World::start(3, 0).await;
        let member = new_member(&world, 7).await;
        append(&member, 2, 0..5, None).await;
        install(&member, 2).await;
        append(&member, 2, 0..5, Some(log_id(2, 4))).await;
        assert_eq!(revision_at(&world, &member, log_id(2, 4)).await, Revision(5));
    });
}

#[test]
fn entries_are_not_applied_ahead_of_a_queued_snapshot() {
    simulated(async {
        let world = World::start(3, 0).await;
        let last = log_id(2, 9);
        for stored in [0, 3, 5, 10] {
            let at = 7 + stored as usize;
            let member = new_member(&world, at).await;
            append(&member, 2, 0..stored, None).await;
            // The second snapshot is queued until the first is on the disk.
            let overlap = async {
                tokio::join!(install(&member, 2), install(&member, 6), append(&member, 2, 0..10, None));
                tokio::join!(append(&member, 2, 10..10, Some(last)), install(&member, 8));
            };
            timeout(DETECT, overlap).await.unwrap();
            assert_eq!(revision_at(&world, &member, last).await, Revision(10));
            assert_eq!(member.trouble(), None);
            member.stop().await;
            assert_eq!(Storage::open(&world.folder(at)).unwrap().unapplied().unwrap().revision, Revision(10));
        }
    });
}

#[test]
fn the_commit_of_a_later_term_does_not_apply_the_entries_that_it_replaces() {
    simulated(async {
        let world = World::start(3, 0).await;
        let member = new_member(&world, 7).await;
        let commit = log_id(3, 4);
        append(&member, 2, 0..5, Some(commit)).await;
        append(&member, 3, 2..5, Some(commit)).await;
        assert_eq!(revision_at(&world, &member, commit).await, Revision(2));
    });
}

#[test]
fn an_entry_of_an_earlier_term_does_not_end_the_wait_of_a_read() {
    simulated(async {
        let world = World::start(3, 0).await;
        let member = new_member(&world, 7).await;
        // A read of the leader of term 3, whose first entry is then replaced by one of term 2.
        let read = Linearizer::new(member.id, log_id(3, 2), None, None);
        let mut read = std::pin::pin!(read.await_ready(&member.raft));
        append(&member, 2, 0..5, Some(log_id(2, 2))).await;
        assert_eq!(revision_at(&world, &member, log_id(2, 2)).await, Revision(3));
        assert!(timeout(DETECT, &mut read).await.is_err());
        append(&member, 4, 5..6, Some(log_id(4, 5))).await;
        timeout(DETECT, read).await.unwrap().unwrap();
        assert_eq!(member.status().revision, Revision(5));
    });
}

#[test]
fn a_rejected_pre_vote_does_not_cancel_its_round() {
    simulated(async {
        let world = World::start(3, 0).await;
        join((0..3).map(|at| world.kill(at))).await;
        // The candidate has voted for a leader, and only the rejecting voter has heard that it won.
        let mut candidate = Contents::founding(voters([0]).remove(0), &State::default()).unwrap();
        candidate.vote = Some(Vote::new(2, 1));
        let mut rejecting = Contents::empty(candidate.group);
        rejecting.vote = Some(Vote::new_committed(2, 1));
        rejecting.change(Change::Append(vec![entry(2, 0, 2)]));
        let granting = Contents::empty(candidate.group);
        // The others do not know the membership, and so never campaign.
        let ids = [candidate.id, rejecting.id, granting.id];
        let nodes = BTreeMap::from_iter(ids.into_iter().zip(voters(0..3)));
        let members = openraft::Membership::new(vec![ids.into()], nodes).unwrap();
        candidate.meta.last_membership = Membership::new(candidate.meta.last_log_id, members);
        world.slow_down(2, DETECT / 2);
        for (at, contents) in [candidate, rejecting, granting].iter().enumerate() {
            let mut journal = Vec::new();
            contents.write(&mut journal).unwrap();
            world.restore(at, &journal);
            world.run(at).await.unwrap();
        }
        assert_eq!(world.leader().await, 0);
    });
}

#[test]
fn a_voter_continues_after_its_disk_was_full_for_half_an_hour() {
    simulated(async {
        let world = World::start(3, 0).await;
        join((0..3).map(|at| world.kill(at))).await;
        let member = Member::start(Storage::open(&world.folder(1)).unwrap(), world.locator(1)).await.unwrap();
        let mut new_vote = std::pin::pin!(append(&member, 99, 0..0, None));
        // Long enough for a timer of 20 ms to fill openraft's queue of 65,536 notifications.
        for _ in 0..6000 {
            member.storage.fill_disk();
            assert!(timeout(Duration::from_millis(300), &mut new_vote).await.is_err());
        }
        assert!(member.trouble().unwrap().contains("Free space"));
        timeout(Duration::from_secs(2), new_vote).await.unwrap();
        assert_eq!(member.trouble(), None);
    });
}

#[test]
fn later_entries_are_not_sent_in_place_of_purged_ones() {
    simulated(async {
        let folder = tempfile::tempdir().unwrap();
        let mut storage = Storage::create(folder.path(), 1).unwrap();
        storage.blocking_append((0..5).map(|index| entry(2, index, 2))).await.unwrap();
        storage.purge(entry(2, 2, 2).log_id).await.unwrap();
        assert!(storage.limited_get_log_entries(2, 5).await.unwrap().is_empty());
        assert_eq!(storage.limited_get_log_entries(3, 5).await.unwrap().len(), 2);
    });
}
