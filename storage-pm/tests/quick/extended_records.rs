//! Records with headers or more than eight tags.

use flexlog_protocol::limits::{BASE_TAGS, MAX_RECORD_BYTES};
use flexlog_protocol::media::{LogStore, Query};
use flexlog_protocol::{Append, Color, Record, SeqNum, Tag};

use crate::common::{read_all, token};
use crate::each_device::fence_and_wait;
use crate::small::{Small, n, open, small, verify_store};

fn with_tags(count: usize) -> Record {
    Record::with_tags("payload", (0..count).map(|nth| Tag::new(nth.to_string()).unwrap()).collect()).unwrap()
}

#[test]
fn staged_and_copied_extended_records_pass_verification() {
    let with_header = with_tags(0).with_headers([("", None::<&str>)]).unwrap();
    for record in [with_tags(BASE_TAGS), with_tags(BASE_TAGS + 1), with_header] {
        for is_copy in [false, true] {
            let Small { media, folder, .. } = small();
            let (mut store, _) = open(&media, &folder).unwrap();
            let records = vec![with_tags(0), record.clone()];
            if is_copy {
                store.copy(Color(9), n(0), &records).unwrap();
            } else {
                store.stage(&Append::new(token(999), Color(9), None, records).unwrap()).unwrap();
            }
            fence_and_wait(&mut store);
            let report = verify_store(&media, &folder);
            assert_eq!(report.faults().count(), 0, "{record:?}");
        }
    }
}

#[test]
fn headers_count_against_the_bytes_of_a_read() {
    let media = flexlog_storage_pm::device::SimMedia::new(32 << 20);
    let (mut store, _) = crate::common::open(&media, crate::common::options(4 << 20, 6)).unwrap();
    let largest = Record::new("").unwrap().with_headers([("", Some(vec![7; MAX_RECORD_BYTES - 8]))]).unwrap();
    store.copy(Color(1), n(0), &vec![largest.clone(); 3]).unwrap();
    let mut found = Vec::new();
    let query = Query::new(Color(1), SeqNum::MIN..SeqNum::MAX).limit(100, MAX_RECORD_BYTES);
    store.read_through(query, &mut found).unwrap();
    assert!(found == [(n(0), largest)]);
    assert_eq!(read_all(&store, 1).len(), 3);
}
