//! Tests against a real etcd: conformance, crashes, pauses, compaction and unsupported formats. Each test starts its
//! own server in a temporary folder, on free loopback ports.

use std::net::TcpListener;
use std::process::Command;

use flexlog_protocol::Color;
use flexlog_testkit::{etcd, free_port, require};
use rustix::process::Signal;
use tempfile::TempDir;

use super::*;
use crate::Event;
use crate::conformance::{self, Fixture, key, set};

/// A single-member etcd, killed on drop.
struct Server {
    etcd: etcd::Etcd,
    _folder: TempDir,
}

fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

impl Server {
    async fn start() -> Self {
        Self::start_with(&[]).await
    }

    async fn start_with(options: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new("etcd");
        command.args(options);
        let etcd = etcd::Etcd::start_as(command, &free_url(), &free_url(), &folder.path().join("data")).unwrap();
        let mut server = Self { etcd, _folder: folder };
        server.wait_until_ready().await;
        server
    }

    async fn wait_until_ready(&mut self) {
        while let Err(error) = Etcd::open(self.options("is-ready")).await {
            assert!(self.etcd.process.is_running(), "etcd has exited: {error}");
        }
    }

    fn endpoint(&self) -> String {
        self.etcd.address.clone()
    }

    fn options(&self, prefix: &str) -> Options {
        Options::new([self.endpoint()], prefix)
    }

    async fn open(&self) -> Etcd {
        Etcd::open(self.options("flexlog/test")).await.unwrap()
    }

    /// Runs `etcdctl` and returns its output.
    fn ctl(&self, words: &[&str]) -> Result<String, String> {
        let mut command = Command::new("etcdctl");
        command.args(["--command-timeout=60s", "--endpoints", &self.endpoint()]).args(words);
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }
}

/// Runs a test that needs etcd, or reports it as skipped.
fn with_etcd(test: impl Future<Output = ()>) {
    if require("etcd", "etcd-server").and(require("etcdctl", "etcd-client")).is_some() {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
    }
}

struct Kept {
    options: Options,
    store: Etcd,
}

#[async_trait]
impl Fixture for Kept {
    fn store(&self) -> &dyn Metadata {
        &self.store
    }

    async fn reopen(&mut self) {
        self.store = Etcd::open(self.options.clone()).await.unwrap();
    }
}

#[test]
#[ignore = "long: needs etcd"]
fn the_common_suite() {
    with_etcd(async {
        let server = Server::start().await;
        let prefixes = AtomicU64::new(0);
        let kept = async || {
            let options = server.options(&format!("flexlog/{}", prefixes.fetch_add(1, Ordering::SeqCst)));
            Kept { store: Etcd::open(options.clone()).await.unwrap(), options }
        };
        conformance::all(kept).await;
    });
}

/// Whether the error guarantees that nothing was changed.
fn is_certain(error: &CommitError) -> bool {
    !matches!(error, CommitError::Unknown { .. })
}

fn number(found: &Versioned) -> u64 {
    Color::try_from(found.value.clone()).unwrap().0
}

/// Reads a key, retrying until etcd responds.
async fn patient_get(store: &Etcd, text: &str) -> Option<Versioned> {
    loop {
        match store.get(&key(text)).await {
            Ok(found) => return found,
            Err(ReadError::Unavailable { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
#[ignore = "long: needs etcd"]
fn killed_in_the_middle_it_keeps_what_it_answered_and_watches_go_on() {
    with_etcd(async {
        let mut server = Server::start().await;
        let store = server.open().await;
        let mut told = store.watch(Revision(0)).await.unwrap();
        let (counted, mut counting) = tokio::sync::watch::channel(0u64);
        let commits = async {
            let mut n = 0;
            loop {
                match store.commit(set("n", n + 1)).await {
                    Ok(_) => n += 1,
                    Err(error) => return (n, error),
                }
                counted.send_replace(n);
            }
        };
        let kill = async {
            counting.wait_for(|n| *n >= 20).await.unwrap();
            server.etcd.process.kill();
        };
        let ((answered, error), ()) = tokio::join!(commits, kill);
        assert!(matches!(error, CommitError::Unknown { .. } | CommitError::Unavailable { .. }), "{error}");
        assert!(error.to_string().contains(&server.endpoint()), "{error}");
        // Nothing is listening now, so the request is known to be unsent.
        let impatient = Options { patience: Duration::from_millis(300), ..server.options("flexlog/test") };
        let refused = Etcd::open(impatient).await.map(|_| ()).unwrap_err().to_string();
        assert!(refused.contains(&server.endpoint()) && refused.contains("no etcd answers there"), "{refused}");
        server.etcd.restart(&[]);
        server.wait_until_ready().await;

        let found = number(&patient_get(&store, "n").await.unwrap());
        let possible = if is_certain(&error) { answered..=answered } else { answered..=answered + 1 };
        assert!(possible.contains(&found), "{found} is there, {answered} were answered, then {error}");
        // The original watch delivers every change across the restart.
        for n in 1..=found {
            match told.next().await.unwrap() {
                Event::Changes(changes) => {
                    assert_eq!(changes.changes[0].value, Some(Value::ColorName(Color(n))));
                }
                Event::Lagged { revision } => panic!("lagged at {revision}"),
            }
        }
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn a_commit_to_a_stopped_etcd_is_in_doubt_and_the_doubt_ends_before_anything_is_read() {
    with_etcd(async {
        let server = Server::start().await;
        let (timeout, patience) = (Duration::from_millis(300), Duration::from_millis(600));
        let store = loop {
            // A busy machine may need more than that.
            match Etcd::open(Options { timeout, patience, ..server.options("flexlog/test") }).await {
                Ok(store) => break store,
                Err(OpenError::Read(_)) => {}
                Err(error) => panic!("{error}"),
            }
        };
        for round in 1..=5 {
            let before = patient_get(&store, "a").await.map(|found| found.version);
            server.etcd.process.pause();
            let error = store.commit(set("a", round)).await.unwrap_err();
            assert!(matches!(error, CommitError::Unknown { .. }), "{error}");
            assert!(error.to_string().contains(&server.endpoint()), "{error}");
            let unread = store.get(&key("a")).await.unwrap_err();
            assert!(unread.to_string().contains("in doubt"), "{unread}");
            server.etcd.process.signal(Signal::CONT);
            // After the first successful read, the commit is either applied or never will be.
            let found = patient_get(&store, "a").await;
            let now = found.as_ref().map(|found| found.version);
            assert_eq!(now != before, found.as_ref().is_some_and(|found| number(found) == round));
            let transaction = Transaction { conditions: vec![(key("a"), now)], ..set("a", 100 + round) };
            loop {
                match store.commit(transaction.clone()).await {
                    Ok(_) => break,
                    Err(CommitError::Unavailable { .. } | CommitError::Unknown { .. })
                        if patient_get(&store, "a").await.map(|found| found.version) == now => {}
                    Err(CommitError::Unknown { .. }) => break,
                    Err(error) => panic!("the commit in doubt was applied late: {error}"),
                }
            }
        }
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn what_was_sent_before_a_doubt_ended_is_not_done_any_more() {
    with_etcd(async {
        let server = Server::start().await;
        let (store, other) = (server.open().await, server.open().await);
        store.commit(set("a", 1)).await.unwrap();
        // Simulate a transaction that is still in flight after its caller timed out.
        let late = store.shared.txn(&set("a", 2), store.shared.gate.load(Ordering::SeqCst)).unwrap();
        drop(Doubt { shared: &store.shared, is_over: false });
        assert_eq!(number(&store.get(&key("a")).await.unwrap().unwrap()), 1);
        let deadline = store.shared.deadline();
        assert!(!store.shared.rpc.txn(late, deadline, Fault::was_not_sent).await.unwrap().succeeded);
        assert_eq!(number(&store.get(&key("a")).await.unwrap().unwrap()), 1);
        // Other clients just retry with the new gate revision.
        other.commit(set("a", 3)).await.unwrap();
        store.commit(set("a", 4)).await.unwrap();
        // A cancelled commit is also in doubt.
        {
            let mut dropped = std::pin::pin!(store.commit(set("a", 5)));
            std::future::poll_fn(|context| {
                let _ = dropped.as_mut().poll(context);
                std::task::Poll::Ready(())
            })
            .await;
        }
        assert_eq!(store.shared.doubts.load(Ordering::SeqCst), 2);
        let now = store.get(&key("a")).await.unwrap().unwrap();
        assert_eq!(*store.shared.settled.lock().await, 2);
        store.commit(set("a", 6).when(key("a"), now.version)).await.unwrap();
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn what_was_compacted_is_lagged() {
    with_etcd(async {
        let server = Server::start().await;
        let store = server.open().await;
        let first = store.commit(set("a", 1)).await.unwrap();
        let mut newest = first;
        for n in 2..10 {
            newest = store.commit(set("a", n)).await.unwrap();
        }
        server.ctl(&["compact", &newest.to_string()]).unwrap();
        let mut watch = store.watch(first).await.unwrap();
        assert_eq!(watch.next().await, Ok(Event::Lagged { revision: newest }));
        let next = store.commit(set("a", 10)).await.unwrap();
        assert!(matches!(watch.next().await, Ok(Event::Changes(changes)) if changes.revision == next));
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn another_format_is_refused_whatever_is_asked() {
    with_etcd(async {
        let server = Server::start().await;
        let store = server.open().await;
        store.commit(set("a", 1)).await.unwrap();
        let gate = String::from_utf8(store.shared.keys.gate()).unwrap();
        server.ctl(&["put", &gate, "99"]).unwrap();
        let words = format!("format 99, this program reads {FORMAT_VERSION}; use a newer flexlog");
        let said = [
            store.get(&key("a")).await.unwrap_err().to_string(),
            store.list(Kind::Shard, None, 1).await.unwrap_err().to_string(),
            Etcd::open(server.options("flexlog/test")).await.map(|_| ()).unwrap_err().to_string(),
            store.watch(Revision(0)).await.map(|_| ()).unwrap_err().to_string(),
        ];
        for said in said {
            assert!(said.contains(&words) && said.contains(&server.endpoint()), "{said}");
        }
        let refused = store.commit(set("a", 2)).await.unwrap_err();
        assert!(is_certain(&refused) && refused.to_string().contains(&words), "{refused}");
        // Resolving a commit in doubt does not overwrite the format version.
        drop(Doubt { shared: &store.shared, is_over: false });
        assert!(store.get(&key("a")).await.is_err());
        assert_eq!(server.ctl(&["get", &gate, "--print-value-only"]).unwrap(), "99\n");
        server.ctl(&["del", &gate]).unwrap();
        assert!(store.get(&key("a")).await.unwrap_err().to_string().contains("format mark is gone"));
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn what_others_wrote_there_is_named() {
    with_etcd(async {
        let server = Server::start().await;
        let store = server.open().await;
        server.ctl(&["put", "flexlog/test/3/7", "x"]).unwrap();
        let said = store.list(Kind::Replica, None, 10).await.unwrap_err().to_string();
        assert!(said.contains("'flexlog/test/3/7'"), "{said}");
        for bad in ["x", r#"{"position":{"position":0}}"#, r#"{"color-name":0}"#, r#"{"cluster":1}"#] {
            server.ctl(&["put", str::from_utf8(&store.shared.keys.of(&key("a"))).unwrap(), bad]).unwrap();
            let said = store.get(&key("a")).await.unwrap_err().to_string();
            assert!(said.contains("the color name 'a'"), "{said}");
        }
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn one_of_several_endpoints_is_enough() {
    with_etcd(async {
        let server = Server::start().await;
        let nobody = free_url();
        let store = Etcd::open(Options::new([nobody, server.endpoint()], "two")).await.unwrap();
        for n in 1..=30 {
            store.commit(set("a", n)).await.unwrap();
            assert_eq!(number(&store.get(&key("a")).await.unwrap().unwrap()), n);
        }
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn a_full_etcd_is_read_and_says_so_and_goes_on_once_it_has_room() {
    with_etcd(async {
        let server = Server::start_with(&["--quota-backend-bytes", "262144"]).await;
        let store = server.open().await;
        let first = store.commit(set("a", 1)).await.unwrap();
        while server.ctl(&["put", "filler", &"x".repeat(60_000)]).is_ok() {}
        for _ in 0..2 {
            let refused = store.commit(set("a", 2).when(key("a"), first)).await.unwrap_err();
            assert!(matches!(refused, CommitError::Refused { .. }), "{refused}");
            assert!(refused.to_string().contains("etcdctl alarm disarm"), "{refused}");
            assert_eq!(number(&store.get(&key("a")).await.unwrap().unwrap()), 1);
        }
        // An earlier commit in doubt does not block reads, and opening needs no write.
        drop(Doubt { shared: &store.shared, is_over: false });
        assert_eq!(number(&store.get(&key("a")).await.unwrap().unwrap()), 1);
        let again = server.open().await;
        assert_eq!(number(&again.get(&key("a")).await.unwrap().unwrap()), 1);
        let watched = again.watch(first).await;
        assert!(watched.is_ok());

        server.ctl(&["del", "filler"]).unwrap();
        server.ctl(&["compact", "--physical", &store.shared.newest().await.unwrap().to_string()]).unwrap();
        server.ctl(&["defrag"]).unwrap();
        server.ctl(&["alarm", "disarm"]).unwrap();
        store.commit(set("a", 2).when(key("a"), first)).await.unwrap();
        assert_eq!(*store.shared.settled.lock().await, 1, "the commit in doubt is resolved too");
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn an_endpoint_that_is_silent_leaves_nothing_in_doubt() {
    with_etcd(async {
        let server = Server::start().await;
        // Fill the listen backlog, so that further connects hang.
        let silent =
            rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::STREAM, None).unwrap();
        rustix::net::bind(&silent, &std::net::SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, 0)).unwrap();
        rustix::net::listen(&silent, 0).unwrap();
        let address = TcpListener::from(silent);
        let address = address.local_addr().map(|at| (at, address)).unwrap();
        let waiting: Vec<_> =
            (0..4).map(|_| std::net::TcpStream::connect_timeout(&address.0, Duration::from_millis(100))).collect();
        assert!(waiting.iter().any(Result::is_err), "it still takes connections");
        let endpoints = [format!("http://{}", address.0), server.endpoint()];
        let (timeout, patience) = (Duration::from_secs(1), Duration::from_secs(10));
        let store = Etcd::open(Options { timeout, patience, ..Options::new(endpoints, "two") }).await.unwrap();
        for n in 1..=40 {
            store.commit(set("a", n)).await.unwrap();
        }
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn a_transaction_that_finds_nothing_to_delete_has_its_place_all_the_same() {
    with_etcd(async {
        let server = Server::start().await;
        let store = server.open().await;
        let first = store.commit(set("a", 1)).await.unwrap();
        let mut watch = store.watch(first).await.unwrap();
        let second = store.commit(Transaction::new().delete(key("never there"))).await.unwrap();
        assert!(second > first);
        let nothing = crate::Changes { revision: second, changes: Vec::new() };
        assert_eq!(watch.next().await, Ok(Event::Changes(Arc::new(nothing))));
    });
}

#[test]
#[ignore = "long: needs etcd"]
fn the_largest_transaction_fits() {
    with_etcd(async {
        let server = Server::start().await;
        let store = server.open().await;
        let names: Vec<String> = (0..MAX_OPERATIONS).map(|i| format!("n{i}")).collect();
        let whole =
            || names.iter().fold(Transaction::new(), |t, name| t.when_absent(key(name)).put(key(name), Color(1)));
        store.commit(whole()).await.unwrap();
        assert_eq!(store.commit(whole()).await, Err(CommitError::Conflict { key: key("n0") }));
        let all = names.iter().fold(Transaction::new(), |t, name| t.delete(key(name)));
        store.commit(all).await.unwrap();
        assert_eq!(store.get(&key("n0")).await, Ok(None));
    });
}

#[test]
fn invalid_options_are_refused_with_a_reason() {
    let said = |endpoints: &[&str], prefix: &str| {
        let options = Options::new(endpoints.iter().copied(), prefix);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        match runtime.block_on(Etcd::open(options)) {
            Err(error @ OpenError::Options { .. }) => error.to_string(),
            other => panic!("{:?}", other.map(|_| ())),
        }
    };
    assert!(said(&[], "p").contains("no endpoints"));
    assert!(said(&["127.0.0.1:2379"], "p").contains("must begin with http://"));
    assert!(said(&["https://127.0.0.1:2379"], "p").contains("TLS"));
    assert!(said(&["http://127.0.0.1:2379"], "").contains("prefix"));
    assert!(said(&["http://127.0.0.1:2379", "http://a b"], "p").contains("'p'"));
}
