//! The limits of a cache: a transaction, its queue, its calls, its window, and the work for a long time offline.

use flexlog_cache_core::client::{CacheCore, Config};
use flexlog_cache_core::limits::{MAX_CALLS, MAX_QUEUE_BYTES, MAX_TXN_BYTES, WINDOW_BYTES};
use flexlog_cache_core::site::Input;
use flexlog_cache_core::{Stop, Table, Txn};

use super::harness::{Device, Site, config, json};
use crate::text::{self, Character};

/// The size charged for an assignment to a one-character name, excluding its value.
const OVERHEAD: usize = 8 + 1 + 48;

#[test]
fn the_largest_transaction_becomes_durable_and_a_larger_one_writes_nothing() {
    let (mut site, mut device) = (Site::new(|_| {}), Device::new());
    let too_large = device.transact(|txn| txn.assign("r", json(MAX_TXN_BYTES - OVERHEAD + 1)));
    assert!(matches!(too_large, Err(Stop::TooLarge(_))));
    assert_eq!(device.core.status().undurable, 0);
    let ticket = device.transact(|txn| txn.assign("r", json(MAX_TXN_BYTES - OVERHEAD))).unwrap();
    device.settle(Some(&mut site));
    assert_eq!((Some(device.core.status().durable), device.refusals.len()), (ticket, 0));
}

#[test]
fn a_full_queue_refuses_commits() {
    let mut device = Device::of(CacheCore::open(Config { has_disk: false, ..config() }, &[[]; 0]).unwrap());
    let value = json(900_000);
    let mut write = || device.transact(|txn| txn.assign("r", value.clone()));
    (0..MAX_QUEUE_BYTES / 901_000).for_each(|_| assert!(write().is_ok()));
    assert_eq!(write(), Err(Stop::Full));
    assert!(device.transact(|txn| txn.count("c", 1)).is_ok(), "a small one still fits");
}

#[test]
fn calls_are_bounded_in_size_and_number() {
    let mut core = Device::new().core;
    assert!(matches!(core.call("next", json(MAX_TXN_BYTES)), Err(Stop::TooLarge(_))));
    (0..MAX_CALLS).for_each(|_| assert!(core.call("next", json(2)).is_ok()));
    assert_eq!(core.call("next", json(2)), Err(Stop::Full));
}

#[test]
fn no_more_than_the_window_is_sent_without_an_acknowledgement() {
    let (mut site, mut device) = (Site::new(|_| {}), Device::new());
    device.settle(Some(&mut site));
    site.is_stalled = true;
    (0..40).for_each(|_| _ = device.transact(|txn| txn.assign("r", json(100_000))).unwrap());
    device.settle(Some(&mut site));
    let sent: usize = device.sent.iter().map(Vec::len).sum();
    assert!((WINDOW_BYTES - 101_000..=WINDOW_BYTES).contains(&sent), "{sent}");
    site.is_stalled = false;
    site.handle(Input::Appended(Ok(())));
    device.settle(Some(&mut site));
    assert_eq!(device.core.status().undurable, 0);
}

/// The bytes that are saved, sent, received and logged for so many writes that are made offline.
fn cost(writes: usize, write: fn(&mut Txn<'_>, usize) -> Result<(), Stop>) -> [usize; 4] {
    let (mut site, mut device) = (Site::new(|_| {}), Device::new());
    device.hold(&mut site, "x");
    device.disconnect();
    for at in 0..writes {
        device.transact(|txn| write(txn, at)).unwrap();
        if at % 50 == 0 {
            device.settle(None);
        }
    }
    device.settle(Some(&mut site));
    assert_eq!((device.core.status().undurable, device.refusals.len()), (0, 0));
    let bytes = |all: &[Vec<u8>]| all.iter().map(Vec::len).sum();
    [device.saved_bytes, bytes(&device.sent), bytes(&device.received), bytes(&site.log)]
}

/// An entry of the queue has about 80 bytes, and checkpoints repeat it a few times. Were a write to name all before it,
/// or each save to be a checkpoint, it would cost many thousands.
fn assert_linear(write: fn(&mut Txn<'_>, usize) -> Result<(), Stop>) {
    const WRITES: usize = 10_000;
    let each = cost(WRITES, write).map(|bytes| bytes / WRITES);
    assert!(each.iter().zip([500, 100, 150, 150]).all(|(bytes, most)| *bytes <= most), "{each:?} bytes a write");
}

#[test]
fn offline_writes_to_one_key_cost_linear_work() {
    assert_linear(|txn, at| txn.put("x", Table::Map, "key", Some(at.to_string().into())));
}

#[test]
fn offline_edits_of_one_text_cost_linear_work() {
    assert_linear(|txn, at| {
        txn.edit("x", text::update(&[Character { client: (at >> 10) as u16, clock: at as u16 % 1024 }]))
    });
}
