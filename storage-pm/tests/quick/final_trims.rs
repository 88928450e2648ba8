//! The store drops the trim points of forgotten colors, but not before their records.

use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Color, Lsn, SeqNum};
use flexlog_storage_pm::device::SimMedia;

use crate::common::{append, open, options, read_all};
use crate::each_device::{assign, fence_and_wait};

#[test]
fn short_lived_colors_do_not_accumulate() {
    // Their trim points alone would exceed the area.
    const COLORS: u64 = 10_000;
    let media = SimMedia::new(4 << 20);
    let options = options(16 << 10, 8);
    let (mut store, _) = open(&media, options).unwrap();
    for color in 1..=COLORS {
        store.stage(&append(color, color, &[vec![1; 100]])).unwrap();
        store.append(&assign(color, color, color, 0, 1)).unwrap();
        // The first color stays, and pins a segment with records of forgotten ones.
        if color > 1 {
            store.trim(Color(color), SeqNum::MAX);
        }
        if color % 50 == 0 {
            store.checkpoint(Lsn(color), b"state").unwrap();
            fence_and_wait(&mut store);
        }
    }
    drop(store);
    let (store, _) = open(&media, options).unwrap();
    assert!(store.damaged().is_empty());
    assert_eq!(Vec::from_iter((1..=COLORS).filter(|color| !read_all(&store, *color).is_empty())), [1]);
}
