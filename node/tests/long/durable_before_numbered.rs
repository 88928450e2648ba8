//! `Pending::durable` with real processes: it needs no sequencer, and what it has promised is numbered by the next one.

use flexlog_client::{AppendError, Client, ColorSpec, Condition, Event, Log, Pending, ReadOutcome, Record, SeqNum};
use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::history::PATIENCE;
use flexlog_testkit::{On, Server, folder, turn};
use rustix::process::{Signal, kill_process};
use tokio::runtime::{Builder, Runtime};

/// Neither the view nor the holder changes because the machine is busy: then `durable` would wait for the number.
const PLAN: Plan = Plan {
    sequencers: &[("root", None), ("leaf-1", Some("root"))],
    with_standby: &["leaf-1"],
    replicas: 3,
    is_quic: false,
    etcd: None,
    settings: "ssd = false\n[failover]\ndetect_ms = 3000\nreplica_timeout_ms = 60000",
};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

async fn durable(log: &Log, payload: &'static str) -> Pending {
    let mut pending = log.submit(Record::new(payload).unwrap()).await.unwrap();
    pending.durable().await.unwrap();
    pending
}

#[test]
fn a_durable_record_outlives_its_sequencer_and_its_client() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = PLAN.write(folder.path());
    let cluster = Cluster::start(file.up());
    let root = cluster.pid("root");
    let status =
        flexlog_testkit::json_lines(&file.run("replica-1", &["status", "--json", "--interval", "0"], "")).remove(0);
    let leaf = status["positions"].as_array().unwrap().iter().find(|position| position["name"] == "leaf-1").unwrap();
    let leaf = cluster.pid(leaf["holder"].as_str().unwrap());
    let (dying, living) = (runtime(), runtime());
    let open = async || {
        let client = file.client(0).await;
        client.ensure_color(ColorSpec::new("orders").owner("root")).await.unwrap();
        let log = client.existing_color("orders").await.unwrap();
        // Opens the session, which takes a sequencer.
        (log.append("first").await.unwrap(), log)
    };
    let ((_, of_dying), (last, of_living)) = (dying.block_on(open()), living.block_on(open()));

    // The owner stands still, so no number is given, whichever process holds the leaf.
    kill_process(root, Signal::STOP).unwrap();
    let orphan = dying.block_on(durable(&of_dying, "of the dead"));
    let pending = living.block_on(durable(&of_living, "of the living"));
    // Its tasks and connections end without a word.
    drop((dying, orphan));
    kill_process(leaf, Signal::KILL).unwrap();
    kill_process(root, Signal::CONT).unwrap();

    living.block_on(async {
        let number = pending.await.unwrap();
        let mut events = of_living.subscribe(last.above());
        let mut read = Vec::new();
        while read.len() < 2 {
            let event = tokio::time::timeout(PATIENCE, events.next()).await.unwrap().unwrap().unwrap();
            if let Event::Record { number: at, record } = event {
                read.push((String::from_utf8(record.payload().to_vec()).unwrap(), at == number));
            }
        }
        read.sort();
        assert_eq!(read, [("of the dead".to_owned(), false), ("of the living".to_owned(), true)]);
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
        let mut pending = durable(&log, "paid").await;
        let number = (&mut pending).await.unwrap();
        pending.durable().await.unwrap();
        assert!(matches!(log.read(number).await.unwrap(), ReadOutcome::Record(record) if record.payload() == "paid"));

        let records = vec![Record::new("late").unwrap()];
        let mut void = log.submit_if(records, Condition::Tail(SeqNum::MIN)).await.unwrap();
        assert!(matches!(void.durable().await, Err(AppendError::ConditionFailed { .. })));
        assert!(matches!(void.await, Err(AppendError::ConditionFailed { .. })));
    });
}
