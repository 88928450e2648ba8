//! Order in a real cluster: root, two inner positions, four leaves and four shards of three replicas, each its own
//! process, with writers on colors of every level at once, over TCP and over QUIC. Epochs are short, so that positions
//! of every level claim themselves again while others go on. Every color's history is checked.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};

use flexlog_client::{Client, ColorSpec, ReadOutcome, Record};
use flexlog_protocol::SeqNum;
use flexlog_testkit::cluster::{Cluster, ClusterFile, Plan};
#[cfg(feature = "etcd")]
use flexlog_testkit::etcd::Etcd;
use flexlog_testkit::history::{Done, check, epochs, join_all, missing, read_all};
use flexlog_testkit::{On, folder};

/// Appends of one writer: half of them one after the other, half at once.
const APPENDS: u64 = 60;
const WRITERS: u64 = 3;
/// Less than a color is given by its writers, so that every color sees the end of an epoch.
const NUMBERS_PER_EPOCH: u32 = 100;

const SEQUENCERS: [(&str, Option<&str>); 7] = [
    ("root", None),
    ("west", Some("root")),
    ("east", Some("root")),
    ("leaf-1", Some("west")),
    ("leaf-2", Some("west")),
    ("leaf-3", Some("east")),
    ("leaf-4", Some("east")),
];
/// Over TCP, with the metadata in the root's process.
const PLAN: Plan = Plan {
    sequencers: &SEQUENCERS,
    with_standby: &[],
    replicas: 3,
    is_quic: false,
    etcd: None,
    settings: "ssd = false",
};

/// What is written to: name, owner, width.
const COLORS: [(&str, &str, u32); 7] = [
    ("of-leaf-1", "leaf-1", 1),
    ("of-leaf-4", "leaf-4", 1),
    ("of-west", "west", 1),
    ("of-root", "root", 1),
    ("wide-west", "west", 2),
    ("wide-root", "root", 4),
    ("wide-three", "root", 3),
];

async fn write(client: &Client, color: &str, writer: u64, clock: &AtomicU64) -> Vec<Done> {
    let tick = || clock.fetch_add(1, Ordering::SeqCst);
    let log = client.existing_color(color).await.unwrap();
    let mut done = Vec::new();
    for i in 0..APPENDS / 2 {
        let (payload, sent) = (format!("{color} {writer} {i}"), tick());
        let number = log.append(payload.clone()).await.unwrap();
        done.push(Done { payload, number, sent, acknowledged: tick() });
    }
    let mut pending = Vec::new();
    for i in APPENDS / 2..APPENDS {
        let (payload, sent) = (format!("{color} {writer} {i}"), tick());
        pending.push((payload.clone(), sent, log.submit(Record::new(payload).unwrap()).await.unwrap()));
    }
    for (payload, sent, number) in pending {
        let number = number.await.unwrap();
        done.push(Done { payload, number, sent, acknowledged: tick() });
    }
    done
}

async fn run(cluster: &ClusterFile) -> Result<(), String> {
    let clock = AtomicU64::new(0);
    let first = cluster.client(0).await;
    for (name, owner, width) in COLORS {
        let spec = ColorSpec::new(name).owner(owner).width(NonZeroU32::new(width));
        let info = first.ensure_color(spec).await.unwrap();
        assert_eq!((info.owner.as_str(), info.shards.len()), (owner, width as usize));
    }
    let mut clients = Vec::new();
    for at in 0..WRITERS as usize {
        clients.push(cluster.client(5 * at + 1).await);
    }
    // All colors and writers at once.
    let mut writing = Vec::new();
    for (name, _, _) in COLORS {
        for (writer, client) in (0..).zip(&clients) {
            let clock = &clock;
            writing.push(async move { (name, write(client, name, writer, clock).await) });
        }
    }
    let mut histories: BTreeMap<&str, Vec<Done>> = BTreeMap::new();
    for (name, done) in join_all(writing).await {
        histories.entry(name).or_default().extend(done);
    }
    for reader in 0..2 {
        let client = cluster.client(4 * reader + 2).await;
        for (name, _, _) in COLORS {
            let read = read_all(&client, name).await;
            let log = client.existing_color(name).await.unwrap();
            let mut holes = Vec::new();
            for number in missing(&read) {
                if matches!(log.read(number).await.unwrap(), ReadOutcome::Hole) {
                    holes.push(number);
                }
            }
            check(name, &histories[name], &read, &holes)?;
            if epochs(&read) < 2 {
                return Err(format!("{name}: all of it is in one epoch, which is not what this test is to see"));
            }
            let (last, payload) = read.last().cloned().unwrap();
            match log.read(last).await.unwrap() {
                ReadOutcome::Record(record) if record.payload() == payload.as_bytes() => {}
                other => return Err(format!("{name}: {last} is {other:?}")),
            }
            let tail = log.tail().await.unwrap();
            if tail <= last {
                return Err(format!("{name}: the tail is {tail}, the last record {last}"));
            }
        }
    }
    Ok(())
}

fn histories_pass(plan: &Plan<'_>) {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = plan.write(folder.path());
    file.make_certificates();
    let mut up = file.up();
    up.args(["--numbers-per-epoch", &NUMBERS_PER_EPOCH.to_string()]);
    let cluster = Cluster::start(up);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    if let Err(violation) = runtime.block_on(run(&file)) {
        panic!("{violation}");
    }
    eprint!("{}", cluster.stop());
}

#[test]
fn every_colors_history_is_in_order_over_tcp() {
    histories_pass(&PLAN);
}

#[test]
fn every_colors_history_is_in_order_over_quic() {
    histories_pass(&Plan { is_quic: true, ..PLAN });
}

#[cfg(feature = "etcd")]
#[test]
fn every_colors_history_is_in_order_with_the_metadata_in_etcd() {
    let Some(data) = folder(On::Tmpfs) else { return };
    if let Some(etcd) = Etcd::start(data.path()) {
        histories_pass(&Plan { etcd: Some(&etcd.address), ..PLAN });
    }
}

/// The checker can fail.
#[test]
fn mistakes_in_a_history_are_found() {
    let number = |epoch, counter| SeqNum::new(flexlog_protocol::Epoch(epoch), counter);
    let append =
        |payload: &str, number, sent, acknowledged| Done { payload: payload.into(), number, sent, acknowledged };
    let good = [append("a", number(1, 0), 0, 1), append("b", number(1, 1), 2, 5), append("c", number(2, 0), 3, 4)];
    let read = [(number(1, 0), "a".to_owned()), (number(1, 1), "b".to_owned()), (number(2, 0), "c".to_owned())];
    assert_eq!(check("red", &good, &read, &[]), Ok(()));
    let wrong = |done: &[Done], read: &[(SeqNum, String)]| check("red", done, read, &[]).unwrap_err();

    assert!(wrong(&good, &read[..2]).contains("names None"), "a lost record");
    let mut twice = read.to_vec();
    twice.insert(1, (number(1, 0), "a".to_owned()));
    assert!(wrong(&good, &twice).contains("delivered after"));
    let mut other = read.to_vec();
    other[1].1 = "x".to_owned();
    assert!(wrong(&good, &other).contains("names Some"));
    let mut more = read.to_vec();
    more.push((number(2, 1), "d".to_owned()));
    assert!(wrong(&good, &more).contains("records are there"));
    let mut late = good.to_vec();
    (late[0].sent, late[0].acknowledged) = (8, 9);
    assert!(wrong(&late, &read).contains("had returned"));
    let gap = [(number(1, 0), "a".to_owned()), (number(1, 2), "b".to_owned()), (number(2, 0), "c".to_owned())];
    let mut gone = good.to_vec();
    gone[1].number = number(1, 2);
    assert!(wrong(&gone, &gap).contains("1.1 is neither"));
    assert_eq!(check("red", &gone, &gap, &[number(1, 1)]), Ok(()));
}
