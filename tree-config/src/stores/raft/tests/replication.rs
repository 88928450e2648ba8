//! Cases of replication that openraft does not handle by itself.

use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use tokio::time::sleep;

use super::super::journal::text_of;
use super::super::marks::Marks;
use super::super::member::Member;
use super::super::storage::Storage;
use super::super::wire::Rpc;
use super::super::{SnapshotMeta, Vote};
use super::entry;
use super::world::{DETECT, World, must, simulated, voters};
use crate::conformance::set;
use crate::stores::journal::state::State;
use crate::{Metadata, Revision, operations};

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
        let member = Member::start(Storage::create(&world.folder(7), 1).unwrap(), world.locator(7)).await.unwrap();
        let vote = Vote::new_committed(2, 1);
        let id = |index| Some(entry(2, index, 2).log_id);
        let append = |leader_commit| {
            let entries = (0..5).map(|index| entry(2, index, 2)).collect();
            Rpc::Append { vote, prev_log_id: None, entries, leader_commit, marks: Marks::new() }
        };
        let mut text = text_of(&State::default()).unwrap().to_string();
        let meta = SnapshotMeta { last_log_id: id(2), ..SnapshotMeta::default() };
        let install = Rpc::Install { vote, meta, bytes: text.len(), marks: Marks::new() };
        for rpc in [append(None), install, append(id(4))] {
            member.answer(rpc, &mut text).await.unwrap();
        }
        world.until("applied", || (member.status().revision == Revision(5)).then_some(())).await;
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
