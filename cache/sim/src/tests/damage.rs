//! Damaged bytes: saves, frames, records and snapshots, cut at each length and with each bit
//! flipped.

use flexlog_cache_core::client::{self, CacheCore, Connection, LoadError};
use flexlog_cache_core::frame::Assembler;
use flexlog_cache_core::message::ToSite;
use flexlog_cache_core::site::{End, FormatError, Input, Ledger, Limits, Record};
use flexlog_cache_core::{Secret, Table};

use super::harness::{Device, Site, config};
use crate::model::Value;
use crate::text::{self, Character};

fn variants(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let flipped = (0..8 * bytes.len()).map(|bit| {
        let mut bytes = bytes.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        bytes
    });
    (0..bytes.len()).map(|length| bytes[..length].to_vec()).chain(flipped)
}

fn write_all_types(device: &mut Device) {
    let written = device.transact(|txn| {
        txn.count("x", 1)?;
        txn.raise("x", 2)?;
        txn.assign("x", "3".into())?;
        txn.put("x", Table::Set, "4", Some("".into()))?;
        txn.put("x", Table::Map, "5", Some("6".into()))?;
        txn.edit("x", text::update(&[Character { client: 1, clock: 0 }]))
    });
    written.unwrap();
}

/// A site and a device with objects, a call, and an unsent transaction.
fn used() -> (Site, Device) {
    let (mut site, mut device) = (Site::new(|_| {}), Device::new());
    device.hold(&mut site, "x");
    for _ in 0..2 {
        write_all_types(&mut device);
        device.settle(Some(&mut site));
    }
    device.core.call("next", "0".into()).unwrap();
    device.settle(Some(&mut site));
    write_all_types(&mut device);
    device.settle(None);
    (site, device)
}

fn read_and_write(device: &mut Device) {
    _ = device.transact(|txn| Value::read(txn, "x").and_then(|_| txn.put("x", Table::Set, "4", None)));
    _ = device.core.status();
    device.settle(None);
}

#[test]
fn a_damaged_save_is_never_loaded() {
    let (_, Device { saves, .. }) = used();
    assert!(saves.len() > 2 && CacheCore::open(config(), &saves).is_ok());
    for (at, save) in saves.iter().enumerate() {
        for variant in variants(save) {
            assert!(CacheCore::open(config(), &[&saves[..at], &[variant]].concat()).is_err());
        }
    }
    assert_eq!(CacheCore::open(config(), &saves[1..]).err(), Some(LoadError::Damaged), "it lacks its checkpoint");
    assert_eq!(CacheCore::open(config(), &[[&[2], &saves[0][1..]].concat()]).err(), Some(LoadError::Newer(2)));
}

#[test]
fn damage_behind_a_valid_checksum_does_not_panic() {
    let (_, Device { saves, .. }) = used();
    for (at, save) in saves.iter().enumerate() {
        for variant in variants(&save[9..]) {
            let mut saves = saves.clone();
            saves[at] = [&[1], &Secret([0; 16]).derive(&variant)[..8], &variant].concat();
            CacheCore::open(config(), &saves).into_iter().for_each(|core| read_and_write(&mut Device::of(core)));
        }
    }
}

#[test]
fn a_damaged_frame_does_not_panic_a_cache() {
    let (_, Device { received, .. }) = used();
    for (at, frame) in received.iter().enumerate() {
        for variant in variants(frame) {
            let mut device = Device::new();
            device.core.hold(0, &"x".try_into().unwrap());
            device.settle(None);
            device.core.handle(0, client::Input::Opened(Connection(1), String::new()));
            for frame in received[..at].iter().chain([&variant]).chain(&received[at + 1..]) {
                device.core.handle(0, client::Input::Frame(Connection(1), frame));
                read_and_write(&mut device);
            }
        }
    }
}

#[test]
fn a_damaged_frame_does_not_panic_a_site() {
    let (_, Device { sent, .. }) = used();
    for (at, frame) in sent.iter().enumerate().skip(1) {
        for variant in variants(frame) {
            let mut site = Site::new(|_| {});
            let session = site.enter("ann");
            for frame in sent[1..at].iter().chain([&variant]).chain(&sent[at + 1..]) {
                if let Ok(Some((message, _))) = Assembler::default().push::<ToSite>(frame, usize::MAX) {
                    site.send(session, message);
                }
            }
            assert_eq!(site.end, None);
        }
    }
}

#[test]
fn a_damaged_record_does_not_panic_a_site() {
    let (Site { log, .. }, _) = used();
    for (at, record) in log.iter().enumerate() {
        assert!((0..record.len()).all(|length| Record::decode(&record[..length]).is_err()));
        for variant in variants(record) {
            let mut log = log.clone();
            log[at] = variant;
            let mut site = Site::start(Limits::default(), log, Ledger::default());
            site.now += 3000;
            site.handle(Input::Day(super::harness::TODAY));
        }
    }
}

#[test]
fn a_damaged_snapshot_does_not_panic() {
    let snapshot = used().0.core.ledger().encode();
    assert_eq!(Ledger::decode(&snapshot).map(|ledger| ledger.encode()), Ok(snapshot.clone()));
    for ledger in variants(&snapshot).filter_map(|variant| Ledger::decode(&variant).ok()) {
        Site::start(Limits::default(), Vec::new(), ledger).connect("ann");
    }
    assert_eq!(Ledger::decode(&[&[2], &snapshot[1..]].concat()).err(), Some(FormatError::Newer(2)));
}

#[test]
fn a_site_stops_at_a_newer_record_and_at_a_missing_one_and_skips_foreign_ones() {
    let (Site { log, .. }, _) = used();
    let end = |log: Vec<Vec<u8>>| Site::start(Limits::default(), log, Ledger::default()).end;
    assert_eq!(end([&log[..1], &[b"hello".to_vec()], &log[1..]].concat()), None);
    assert!(matches!(end([&log[..], &[vec![2, 0]]].concat()), Some(End::Unreadable(_, FormatError::Newer(2)))));
    let first = log.iter().position(|record| Record::decode(record).unwrap().dot().is_some()).unwrap();
    assert!(matches!(end([&log[..first], &log[first + 1..]].concat()), Some(End::Unreadable(..))));
}
