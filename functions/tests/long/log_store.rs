//! Applications without a database: workers that lose their disks, and backups under load.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use flexlog_client::{Client, NextOutcome};
use flexlog_functions::{
    ConsumedRecord, Consumer, ConsumerInfo, Ctx, Error, Fun, Functions, Keyed, LogStore, Mode, Store, Table, Worker,
};
use flexlog_protocol::SeqNum;
use flexlog_testkit::nodes::Nodes;
use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::wait::{eventually, soon};
use flexlog_testkit::{exclusive_turn, free_addresses, memory_folder, program, until};
use tokio::runtime::Runtime;

use crate::support::ask;

const COUNT: Keyed<(), u64> = Keyed::new("count");
/// Counts, with padding that keeps compaction busy. Only the store has the writes of the second table.
const LOGGED: Table<(u64, String)> = Table::new("logged");
const UNLOGGED: Table<(u64, String)> = Table::new("unlogged");
const USERS: usize = 4;
/// Turns this executable into a worker. It holds the addresses of the nodes, and the cache's folder.
const ROLE: &str = "FLEXLOG_TEST_LOG_STORE";

async fn count(ctx: Ctx, (): ()) -> Result<u64, Error> {
    let mut counts = Vec::new();
    for table in [LOGGED, UNLOGGED] {
        let count = ctx.read(&table, ctx.key()).await?.map_or(0, |(count, _)| count) + 1;
        ctx.write(&table, ctx.key(), &(count, "x".repeat(4000))).await?;
        counts.push(count);
    }
    if counts[0] == counts[1] { Ok(counts[0]) } else { Err(Error::failed(format!("the tables differ: {counts:?}"))) }
}

async fn worker(cluster: &str, cache: &Path) -> Worker {
    Worker::cluster(Client::connect(cluster).await.unwrap(), "shop", cache)
}

/// A user's `nth` call, which must be the `nth` to take effect.
async fn call(functions: &Functions, user: &str, nth: u64) {
    let attempt = async || {
        let call = functions.call(COUNT.key(user), &()).idempotency_key(&nth.to_string());
        soon("a call ends", call.into_future()).await.map_err(|error| error.to_string())
    };
    assert_eq!(eventually("a call succeeds", attempt).await, nth, "user {user}");
}

/// Makes calls while `faults` runs, which gets their count. Returns the number of calls of each user.
fn under_load(
    runtime: &Runtime,
    functions: &Functions,
    faults: impl FnOnce(&AtomicU64) + Send,
) -> BTreeMap<String, u64> {
    runtime.block_on(functions.switch(&UNLOGGED, Mode::LogReads)).unwrap();
    // Only copying keeps this user's cells in the log.
    runtime.block_on(call(functions, "idle", 1));
    let answered = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let faults = scope.spawn(|| faults(&answered));
        let user = async |name: String| {
            let mut calls = 0;
            while !faults.is_finished() {
                calls += 1;
                call(functions, &name, calls).await;
                answered.fetch_add(1, Ordering::Relaxed);
            }
            (name, calls)
        };
        let users = runtime.block_on(futures::future::join_all((0..USERS).map(|nth| user(nth.to_string()))));
        users.into_iter().chain([("idle".to_owned(), 1)]).collect()
    })
}

/// Waits until the state's color is trimmed past its present end.
async fn await_compaction(cluster: &str) {
    let color = Client::connect(cluster).await.unwrap().color("shop.functions-state").await.unwrap();
    let tail = color.tail().await.unwrap();
    eventually("a compaction", async || matches!(color.read_next(tail).await, Ok(NextOutcome::Trimmed { .. }))).await;
}

#[test]
fn calls_take_effect_once_while_three_workers_freeze_and_lose_their_disks() {
    let runtime = Runtime::new().unwrap();
    if let [cluster, cache] = std::env::var(ROLE).unwrap_or_default().lines().collect::<Vec<_>>()[..] {
        return runtime.block_on(async {
            let _functions = worker(cluster, cache.as_ref()).await.on(COUNT, count).start().await.unwrap();
            // The test harness may have left a line open.
            println!("\nready");
            std::future::pending::<()>().await;
        });
    }
    let _turn = exclusive_turn();
    let nodes = Nodes::start(3);
    let (cluster, disks) = (nodes.addresses(), nodes.scratch().join("disks"));
    let start_worker = |nth: usize| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["log_store::calls_take_effect_once", "--nocapture"]);
        command.env(ROLE, format!("{cluster}\n{}", disks.join(nth.to_string()).display()));
        Process::start(command)
    };
    let lose_disks = |workers: &mut [Process; 3]| {
        for worker in workers.iter_mut() {
            assert!(worker.is_running(), "{}", worker.log());
            worker.kill();
        }
        std::fs::remove_dir_all(&disks).unwrap();
        *workers = std::array::from_fn(start_worker);
    };
    let start_caller = |cache: &str| {
        runtime.block_on(async { worker(&cluster, &nodes.scratch().join(cache)).await.start().await.unwrap() })
    };
    let mut workers: [Process; 3] = std::array::from_fn(start_worker);

    let calls = under_load(&runtime, &start_caller("first"), |answered| {
        for (nth, worker) in workers.iter_mut().enumerate() {
            worker.pause();
            runtime.block_on(await_compaction(&cluster));
            worker.signal(Signal::CONT);
            runtime.block_on(await_compaction(&cluster));
            // This one keeps its disk.
            worker.kill();
            *worker = start_worker(nth);
        }
        nodes.kill_in_turn(answered, || lose_disks(&mut workers));
    });

    // No cache survives this.
    lose_disks(&mut workers);
    let functions = start_caller("second");
    for (user, calls) in calls {
        runtime.block_on(call(&functions, &user, calls + 1));
    }
}

#[test]
fn a_backup_under_load_restores_the_whole_application() {
    let _turn = exclusive_turn();
    let runtime = Runtime::new().unwrap();
    let folder = memory_folder();
    let (cache, backups) = (folder.path().join("cache"), folder.path().join("backups"));
    let backups = backups.to_str().unwrap();
    let start = |nodes: &Nodes| {
        runtime.block_on(async { worker(&nodes.addresses(), &cache).await.on(COUNT, count).start().await.unwrap() })
    };

    let nodes = Nodes::start(3);
    let mut acknowledged = 0;
    let calls = under_load(&runtime, &start(&nodes), |answered| {
        runtime.block_on(await_compaction(&nodes.addresses()));
        acknowledged = answered.load(Ordering::Relaxed);
        nodes.run(&["backup", backups, "--color", "shop"]);
        runtime.block_on(await_compaction(&nodes.addresses()));
    });
    drop(nodes);

    // The worker's cache is ahead of the backup.
    let nodes = Nodes::start(3);
    nodes.run(&["restore", backups, "--color", "shop"]);
    let functions = start(&nodes);
    runtime.block_on(async {
        let restored: u64 = functions.all(&UNLOGGED).await.unwrap().values().map(|(count, _)| count).sum();
        assert!(acknowledged < restored && restored < calls.values().sum::<u64>(), "{restored} of {calls:?}");
        // Calls in the backup return their results, those in flight finish, and the later ones run again.
        for (user, calls) in &calls {
            for nth in 1..=calls + 1 {
                call(&functions, user, nth).await;
            }
        }
    });
}

#[test]
fn a_consumer_has_a_gap_only_if_its_color_is_restored_without_it() {
    const RECEIVE: Fun<ConsumedRecord, ()> = Fun::new("receive");
    const COLORS: [&str; 4] = ["empty", "older", "same", "twice"];
    let _turn = exclusive_turn();
    let runtime = Runtime::new().unwrap();
    let folder = memory_folder();
    let backups = folder.path().join("backups");
    let backups = backups.to_str().unwrap();
    // Runs the consumers until `count` gives the `expected` numbers, and returns their gaps.
    let run_until = |nodes: &Nodes, count: fn(&ConsumerInfo) -> u64, expected: [u64; 4]| {
        runtime.block_on(async {
            let worker = worker(&nodes.addresses(), &folder.path().join("cache")).await;
            let functions = worker.on(RECEIVE, async |_: Ctx, _: ConsumedRecord| Ok(())).start().await.unwrap();
            if functions.consumers().await.unwrap().is_empty() {
                for color in COLORS {
                    functions.set_consumer(color, Consumer::new(color, RECEIVE).skip_gaps()).await.unwrap();
                }
            }
            let gaps = async || {
                let all = functions.consumers().await.unwrap();
                let counts: Vec<u64> = all.iter().map(count).collect();
                let gaps: Vec<u64> = all.iter().map(|info| info.gaps).collect();
                if counts == expected { Ok(gaps) } else { Err(format!("{all:?}")) }
            };
            eventually("the consumers reach their counts", gaps).await
        })
    };
    let consume = |nodes: &Nodes, records| run_until(nodes, |info| info.records, records);
    let create_colors = |nodes: &Nodes| {
        COLORS.map(|color| {
            nodes.run(&["color", "create", color, "--owner", "shard-1"]);
            runtime.block_on(async {
                Client::connect(nodes.addresses()).await.unwrap().color(color).await.unwrap().color()
            })
        })
    };

    let nodes = Nodes::start(3);
    let ids = create_colors(&nodes);
    nodes.run_with(&["append", "same"], "1\n");
    nodes.run_with(&["append", "older"], "1\n");
    nodes.run_with(&["append", "twice"], "1\n");
    assert_eq!(consume(&nodes, [0, 1, 1, 1]), [0, 0, 0, 0]);
    nodes.run(&["backup", backups]);
    nodes.run_with(&["append", "older"], "lost\n");
    nodes.run(&["backup", backups]);
    drop(nodes);

    let nodes = Nodes::start(3);
    nodes.run(&["restore", backups, "--id", "1", "--color", "older"]);
    nodes.run(&["restore", backups, "--missing"]);
    // The same backup, but a record is lost before the consumer has seen the color's new id.
    nodes.run_with(&["append", "twice"], "lost\n");
    nodes.run(&["color", "delete", "twice", "--yes"]);
    nodes.run(&["restore", backups, "--missing"]);
    for color in COLORS {
        nodes.run_with(&["append", color], "2\n");
    }
    assert_eq!(consume(&nodes, [1, 2, 2, 2]), [0, 1, 0, 1]);
    drop(nodes);

    // A whole restore that is repeated skips the application, and so does not cover the loss either.
    let nodes = Nodes::start(3);
    nodes.run(&["restore", backups]);
    nodes.run_with(&["append", "twice"], "lost\n");
    nodes.run(&["color", "delete", "twice", "--yes"]);
    nodes.run(&["restore", backups]);
    for color in COLORS {
        nodes.run_with(&["append", color], "2\n");
    }
    assert_eq!(consume(&nodes, [1, 3, 2, 2]), [0, 0, 0, 1]);
    drop(nodes);

    // Another cluster gives new colors the same ids.
    let nodes = Nodes::start(3);
    assert_eq!(create_colors(&nodes), ids);
    nodes.run(&["restore", backups, "--color", "shop"]);
    for color in COLORS {
        nodes.run_with(&["append", color], "2\n");
    }
    run_until(&nodes, |info| info.gaps, [1; 4]);
}

#[test]
fn the_command_needs_only_a_cluster() {
    let folder = memory_folder();
    let log = flexlog_testkit::Server::start(&folder.path().join("log"));
    let serve = || {
        let mut command = Command::new(program("flexlog-functions"));
        command.env_clear().current_dir(folder.path());
        command.args(["serve", "--listen", "127.0.0.1:0", "--cluster", &log.address]);
        Process::start(command)
    };
    let workers = [serve(), serve()];
    for worker in &workers {
        until("it is ready", || ask(worker.address(), "GET /ready", &[], b"").is_some_and(|(status, _)| status == 200));
    }
    assert_eq!(std::fs::read_dir(folder.path().join("functions-cache")).unwrap().count(), 2);
    Runtime::new().unwrap().block_on(async {
        let client = Client::connect(log.address.clone()).await.unwrap();
        let store = LogStore::open(&client, "functions", &folder.path().join("own")).await.unwrap();
        eventually("the floor moves", async || store.get("t", "").await.unwrap().1 > SeqNum::MIN).await;
    });
}

#[test]
fn the_command_waits_for_its_log_until_a_signal() {
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let [mut stopped, mut patient] = [(); 2].map(|()| {
        let mut command = Command::new(program("flexlog-functions"));
        command.env_clear().current_dir(folder.path());
        command.args(["serve", "--listen", "127.0.0.1:0", "--cluster", &address]);
        let worker = Process::launch(command);
        assert!(worker.logs(|line| line.contains("waiting for the log")), "{}", worker.log());
        worker
    });
    assert_eq!(stopped.end(Signal::TERM).0.code(), Some(0));
    let mut up = Command::new(flexlog_testkit::binary());
    up.args(["up", "--shards", "1", "--http", "none", "--listen", &address, "--dir"]).arg(folder.path().join("log"));
    let _log = Process::start(up);
    patient.wait_until_ready();
}
