//! A rollback of a full learner, whose store has trims that its log lacks.

use flexlog_protocol::ClusterId;
use flexlog_protocol::api::{Answer, Failure, Hello, Request};
use flexlog_protocol::net::tcp;
use flexlog_testkit::cluster::{Plan, words};
use flexlog_testkit::history::PATIENCE;
use flexlog_testkit::{outcome, release, until};

use super::*;

/// Processes of their own let one replica be small, and start while there is no leader.
const PLAN: Plan = Plan {
    sequencers: &[("root", None), ("leaf-1", Some("root"))],
    replicas: 3,
    settings: "ssd = false\n[failover]\nreplica_timeout_ms = 3000",
    with_standby: &[],
    etcd: None,
    is_quic: false,
};

/// The first answer of the replica at `address`, whether or not it is in the view.
async fn first_answer(address: &str, request: Request) -> Answer {
    let mut connection = tcp::connect(address, &Hello::client(ClusterId::default()), PATIENCE).await.unwrap();
    connection.sender.send(&mut vec![request]).await.unwrap();
    let mut answers = Vec::new();
    while answers.is_empty() {
        assert!(tokio::time::timeout(PATIENCE, connection.receiver.recv(&mut answers)).await.unwrap().unwrap());
    }
    answers.remove(0)
}

#[test]
fn a_rolled_back_learner_serves_no_subscriber_until_it_has_joined() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let Some(old) = release::flexlog(release::V0_1_1, folder.path()) else { return };
    let Some(previous) = release::flexlog(release::V0_1_2, folder.path()) else { return };
    let file = PLAN.write(folder.path());
    let [large, small] = ["200MiB", "42MiB"].map(|limit| {
        let path = folder.path().join(format!("{limit}.toml"));
        fs::write(&path, fs::read_to_string(&file.path).unwrap().replace("64MiB", limit)).unwrap();
        path
    });
    let launch = |program: &Path, name: &str, config: &Path| {
        let mut command = Command::new(program);
        command.args(words(name)).arg(config);
        Process::launch(command)
    };
    let mut others = ["leaf-1", "root", "replica-1", "replica-2"].map(|name| launch(&old, name, &large));
    let mut learner = launch(&old, "replica-3", &small);
    for process in others.iter_mut().chain([&mut learner]) {
        process.wait_until_ready();
    }
    let run = |words: &[&str], records: usize| {
        ask(&old, file.address("replica-1"), words, &("x".repeat(200_000) + "\n").repeat(records))
    };
    let numbers = run(&["append", "old"], 80);
    let numbers: Vec<&str> = numbers.lines().collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let color = runtime.block_on(async { file.client(0).await.existing_color("old").await.unwrap().color() });
    let subscribe = |nth: usize| {
        let from = numbers[nth].parse().unwrap();
        let request = Request::Subscribe { id: 1, color, tag: None, from, credit: 1 << 20 };
        runtime.block_on(first_answer(file.address("replica-3"), request))
    };
    until("the replica has all records", || matches!(subscribe(79), Answer::Delivered { .. }));
    learner.end(Signal::KILL);
    run(&["trim", "old", numbers[70]], 0);
    run(&["append", "new"], 250);

    let mut learner = launch(Path::new(binary()), "replica-3", &small);
    until("the learner has a checkpoint with the trim", || {
        let mut inspect = Command::new(binary());
        inspect.args(["inspect", "--json"]).arg(folder.path().join("data/replica-3"));
        outcome(inspect, "").is_ok_and(|report| report.contains(r#""trims":1"#))
    });
    learner.end(Signal::KILL);
    others[0].end(Signal::KILL);
    for program in [&previous, &old] {
        let mut learner = launch(program, "replica-3", &small);
        learner.wait_until_ready();
        assert!(
            matches!(subscribe(1), Answer::Failed { why: Failure::NotReady(_), .. }),
            "{} serves",
            program.display()
        );
        learner.end(Signal::KILL);
    }

    let _leader = launch(&old, "leaf-1", &large);
    let mut learner = launch(&old, "replica-3", &large);
    learner.wait_until_ready();
    until("the replica joins and reports the gap", || matches!(subscribe(1), Answer::Trimmed { .. }));
}
