//! A cache whose disk has a quota.

use flexlog_cache_core::client::{CacheCore, Config, Input};
use flexlog_cache_core::{Secret, Source, Stop};

use super::harness::{Device, Site, config, json};

const LARGE: usize = 100_000;

/// A device that has read three large objects, and holds the first.
fn reader(site: &mut Site, quota: usize) -> Device {
    let mut writer = Device::of(CacheCore::open(Config { seed: Secret([1; 16]), ..config() }, &[[]; 0]).unwrap());
    for name in ["held", "read", "also read"] {
        writer.transact(|txn| txn.assign(name, json(LARGE))).unwrap();
    }
    writer.settle(Some(site));
    let mut device = Device::new();
    device.quota = quota;
    device.hold(site, "held");
    for name in ["read", "also read"] {
        device.hold(site, name);
        device.core.release(&name.try_into().unwrap());
    }
    device
}

fn restarted(device: &Device) -> CacheCore {
    CacheCore::open(config(), &device.saves).unwrap()
}

#[test]
fn a_full_disk_keeps_held_objects_and_unsent_writes_and_drops_other_objects() {
    let mut site = Site::new(|_| {});
    let mut device = reader(&mut site, 5 * LARGE / 2);
    device.disconnect();
    let ticket = device.transact(|txn| txn.count("n", 1)).unwrap().unwrap();
    device.settle(None);
    let status = device.core.status();
    assert_eq!((status.saved, status.disk_problem), (ticket, None));
    assert!(device.core.locate("read").is_ok());
    let disk = restarted(&device);
    assert!(disk.locate("held").is_ok() && disk.locate("read").is_err());
    assert_eq!(disk.status().unsent, 1);

    // The welcome does not contain the objects, so it must not add their scopes to the disk.
    device.settle(Some(&mut site));
    let disk = restarted(&device);
    assert_eq!(disk.locate("read").is_ok(), disk.store().get("read").is_some());
}

#[test]
fn writes_continue_when_not_even_the_held_objects_fit() {
    let mut site = Site::new(|_| {});
    let mut device = reader(&mut site, LARGE / 2);
    let ticket = device.transact(|txn| txn.count("n", 1)).unwrap().unwrap();
    device.settle(Some(&mut site));
    let status = device.core.status();
    assert_eq!((status.saved, status.durable), (ticket, ticket));
    assert_eq!(status.disk_problem.as_deref(), Some("no space"));

    device.quota = usize::MAX;
    device.now += 2500;
    device.settle(Some(&mut site));
    assert_eq!(device.core.status().disk_problem, None);
    assert!(restarted(&device).locate("held").is_ok());
}

#[test]
fn with_a_broken_disk_writes_are_sent_online_and_fail_offline() {
    let mut site = Site::new(|_| {});
    let mut device = reader(&mut site, usize::MAX);
    device.quota = 0;
    let ticket = device.transact(|txn| txn.count("n", 1)).unwrap().unwrap();
    for _ in 0..6 {
        device.settle(Some(&mut site));
        device.now += 1000;
    }
    assert_eq!(device.core.status().durable, ticket);

    device.core.handle(device.now, Input::Reconnect);
    assert!(matches!(device.transact(|txn| txn.count("n", 1)), Err(Stop::Invalid(why)) if why.contains("no space")));
}
