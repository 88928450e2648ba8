//! `Pending::durable` with real processes: it waits for the number, also where replicas would report staged appends.

use std::time::Duration;

use flexlog_client::{AppendError, Client, ColorSpec, Condition, ReadOutcome, Record, SeqNum};
use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::{On, Server, folder, turn, until};
use rustix::process::{Signal, kill_process};
use tokio::runtime::{Builder, Runtime};

/// The owner has a process of its own, so that it can be stopped while all replicas answer.
const PLAN: Plan = Plan {
    sequencers: &[("root", None), ("leaf-1", Some("root"))],
    with_standby: &[],
    replicas: 3,
    is_quic: false,
    etcd: None,
    settings: "ssd = false\n[failover]\nreplica_timeout_ms = 60000",
};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn an_append_is_not_durable_before_its_owner_has_numbered_it() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let file = PLAN.write(folder.path());
    let cluster = Cluster::start(file.up());
    let root = cluster.pid("root");
    runtime().block_on(async {
        let client = file.client(0).await;
        client.ensure_color(ColorSpec::new("orders").owner("root")).await.unwrap();
        let log = client.existing_color("orders").await.unwrap();
        let first = log.append("first").await.unwrap();

        kill_process(root, Signal::STOP).unwrap();
        let status = format!("/proc/{}/status", root.as_raw_nonzero());
        until("the owner stops", || std::fs::read_to_string(&status).unwrap().contains("(stopped)"));
        let mut pending = log.submit(Record::new("second").unwrap()).await.unwrap();
        let early = tokio::time::timeout(Duration::from_secs(1), pending.durable()).await;
        kill_process(root, Signal::CONT).unwrap();
        assert!(early.is_err(), "{early:?}");
        pending.durable().await.unwrap();
        assert!(pending.await.unwrap() > first);
    });
    cluster.stop();
}

#[test]
fn durable_and_the_outcome_agree_in_either_order() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    runtime().block_on(async {
        let log = Client::connect(&server.address).await.unwrap().color("orders").await.unwrap();
        let mut pending = log.submit(Record::new("paid").unwrap()).await.unwrap();
        pending.durable().await.unwrap();
        let number = (&mut pending).await.unwrap();
        pending.durable().await.unwrap();
        assert!(matches!(log.read(number).await.unwrap(), ReadOutcome::Record(record) if record.payload() == "paid"));

        let records = vec![Record::new("late").unwrap()];
        let mut void = log.submit_if(records, Condition::Tail(SeqNum::MIN)).await.unwrap();
        assert!(matches!(void.durable().await, Err(AppendError::ConditionFailed { .. })));
        assert!(matches!(void.await, Err(AppendError::ConditionFailed { .. })));
    });
}
