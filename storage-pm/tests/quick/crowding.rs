//! Colors and tags leave the area's index although the area has space.
#![cfg(debug_assertions)]

use flexlog_protocol::media::LogStore;
use flexlog_protocol::probes::{self, Observer};
use flexlog_protocol::{Append, Color, Lsn, Record, SeqNum, Tag, Time};
use flexlog_storage_pm::device::SimMedia;
use flexlog_storage_pm::ssd::SimFolder;

use crate::common::{open_tiered, options, read_all_tagged, token};
use crate::each_device::{assign, fence_and_wait};

/// The colors, and the tags, at which the area is crowded here.
const LIMIT: u64 = 50;

fn tag(nth: u64) -> Tag {
    Tag::new(nth.to_string()).unwrap()
}

/// Appends records with distinct tags to the colors that `place` names, each with its counter. All fit into a segment.
fn stays_uncrowded(place: fn(u64) -> (u64, u32), is_deleted: fn(u64) -> bool) {
    let limit = |name: &str| name.starts_with("MAX_AREA").then_some(LIMIT as u16);
    probes::attach(Some(Observer { on_mark: |_| {}, limit }));
    let (media, folder, options) = (SimMedia::new(16 << 20), SimFolder::new(), options(256 << 10, 32));
    let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
    for nth in 1..=20 * LIMIT {
        let ((color, counter), record) = (place(nth), Record::with_tags("x", vec![tag(nth)]).unwrap());
        store.stage(&Append::new(token(nth), Color(color), None, vec![record]).unwrap()).unwrap();
        store.append(&assign(nth, nth, color, counter, 1)).unwrap();
        if is_deleted(nth) {
            store.trim(Color(color), SeqNum::MAX);
        }
        if store.checkpoint_wanted() {
            store.checkpoint(Lsn(nth), b"state").unwrap();
        }
        fence_and_wait(&mut store);
        store.background(Time(nth * 10_000), Lsn(nth)).unwrap().into_iter().for_each(|job| job());
        assert!(store.usage().records < 3 * LIMIT, "{:?} after {nth} appends", store.usage());
    }
    drop(store);
    let (store, _) = open_tiered(&media, &folder, options).unwrap();
    assert!(store.usage().records < 3 * LIMIT && store.damaged().is_empty());
    for nth in (1..=20 * LIMIT).filter(|nth| !is_deleted(*nth)) {
        assert_eq!(read_all_tagged(&store, place(nth).0, &tag(nth)).unwrap().len(), 1, "record {nth}");
    }
}

#[test]
fn records_of_many_colors_move() {
    stays_uncrowded(|nth| (nth, 0), |nth| nth.is_multiple_of(3));
}

#[test]
fn records_with_many_tags_move() {
    stays_uncrowded(|nth| (1, nth as u32), |_| false);
}
