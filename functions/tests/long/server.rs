//! A real server in a folder of its own, on a unix socket there.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use flexlog_functions::conformance::{self, Place};
use flexlog_functions::{Cell, Store, StoreError};
use flexlog_protocol::SeqNum;
use futures::future::BoxFuture;
use futures::future::{join, join_all};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::cells::cell;

type Opened = Result<Arc<dyn Store>, StoreError>;

/// What a store's server is started with, and how the store in it is opened.
#[derive(Clone, Copy)]
pub struct Kind {
    pub command: fn(&Path, &[&str]) -> Command,
    pub open: fn(&Path, &str) -> BoxFuture<'static, Opened>,
}

/// Ends with the test.
pub struct Server {
    pub folder: TempDir,
    kind: Kind,
    pub child: Child,
}

/// Starts it, and waits until it says that it is ready. What a killed one left may keep the next from starting for a moment.
fn start(mut command: impl FnMut() -> Command) -> Child {
    let mut said = String::new();
    for _ in 0..100 {
        let (output, input) = std::io::pipe().unwrap();
        let mut command = command();
        command.stdin(Stdio::null()).stdout(input.try_clone().unwrap()).stderr(input);
        let mut child = command.spawn().unwrap();
        // It has the other end of the pipe.
        drop(command);
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        said.clear();
        for line in lines.by_ref() {
            if line.to_lowercase().contains("ready to accept connections") {
                std::thread::spawn(move || lines.for_each(drop));
                return child;
            }
            said.push_str(&line);
            said.push('\n');
        }
        child.wait().unwrap();
    }
    panic!("the server does not start:\n{said}");
}

/// In memory where there is such a folder: a killed server's files are there as well, and none waits for the disk.
pub fn folder() -> TempDir {
    let new = tempfile::Builder::new().prefix("flexlog-store-").to_owned();
    new.tempdir_in("/dev/shm").or_else(|_| new.tempdir()).unwrap()
}

impl Server {
    pub fn start(folder: TempDir, kind: Kind) -> Self {
        let child = start(|| (kind.command)(folder.path(), &[]));
        Self { folder, kind, child }
    }

    /// An application's store.
    pub async fn open(&self, application: &str) -> Arc<dyn Store> {
        (self.kind.open)(self.folder.path(), application).await.unwrap()
    }

    /// Why an application's store is not opened.
    pub async fn refused(&self, application: &str) -> String {
        let refused = (self.kind.open)(self.folder.path(), application).await;
        let why = refused.err().unwrap().to_string();
        let is_named =
            [&format!("'{application}'"), self.folder.path().to_str().unwrap()].map(|name| why.contains(name));
        assert!(is_named == [true; 2] && !why.contains("secret"), "{why}");
        why
    }

    /// As `kill -9`.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    pub fn start_again(&mut self, settings: &[&str]) {
        self.child = start(|| (self.kind.command)(self.folder.path(), settings));
    }

    pub fn stop(&mut self) {
        // It may have been killed.
        _ = kill_process(Pid::from_child(&self.child), Signal::INT);
        _ = self.child.wait();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.stop();
        }
    }
}

struct Application(Arc<Mutex<Server>>, String);

#[async_trait]
impl Place for Application {
    async fn open(&self) -> Arc<dyn Store> {
        let opened = {
            let server = self.0.lock().unwrap();
            (server.kind.open)(server.folder.path(), &self.1)
        };
        opened.await.unwrap()
    }

    async fn restart(self) -> Self {
        let mut server = self.0.lock().unwrap();
        server.kill();
        server.start_again(&[]);
        drop(server);
        self
    }
}

/// The common suite, each check in an application of its own.
pub async fn common_suite(server: Server) {
    let server = Arc::new(Mutex::new(server));
    let mut names = (0..).map(|n| format!("application {n}"));
    conformance::all(async || Application(Arc::clone(&server), names.next().unwrap())).await;
}

/// A cell, where the store's connections may still be those to the killed server.
async fn patient_get(store: &dyn Store, key: &str) -> (Option<Cell>, SeqNum) {
    let mut why = None;
    for _ in 0..10 {
        match store.get("t", key).await {
            Ok(found) => return found,
            Err(error) => why = Some(error),
        }
    }
    panic!("the store does not find its server again: {why:?}")
}

/// Kills the server while it is written to. It keeps what it acknowledged, and the store goes on with it.
pub async fn killed_under_load(mut server: Server) {
    let store = &*server.open("bank").await;
    let (told, mut counted) = tokio::sync::watch::channel(0u32);
    let writers = join_all((0..6).map(|writer| {
        let told = &told;
        async move {
            for n in 1.. {
                match store.put("t", &format!("{writer}"), cell(n, n)).await {
                    Ok(is_done) => assert!(is_done),
                    Err(error) => return (n - 1, error),
                }
                told.send_modify(|count| *count += 1);
            }
            unreachable!("numbers do not end")
        }
    }));
    let crash = async {
        counted.wait_for(|count| *count >= 200).await.unwrap();
        server.kill();
    };
    let (acknowledged, ()) = join(writers, crash).await;
    let StoreError { store: what, why } = store.get("t", "0").await.unwrap_err();
    assert!(why.contains("is the server running"), "{what}: {why}");

    server.start_again(&[]);
    for (writer, (last, error)) in acknowledged.into_iter().enumerate() {
        let (found, _) = patient_get(store, &writer.to_string()).await;
        let found = found.map_or(0, |cell| cell.version.0.to_raw());
        assert!(found == last || found == last + 1, "{found} is there, {last} was acknowledged, then {error}");
    }
    assert_eq!(store.put("t", "0", cell(0, 1 << 40)).await, Ok(true));
}

/// Applications that share a server do not see each other.
pub async fn shared(server: Server) {
    // Both find an empty server.
    let (one, other) = join(server.open("bank"), server.open("bank}:cells'; --")).await;
    assert_eq!(one.put("t", "a", cell(1, 5)).await, Ok(true));
    assert_eq!(one.advance(SeqNum::MIN, SeqNum::from_raw(7), Vec::new()).await, Ok(true));
    assert_eq!(other.get("t", "a").await, Ok((None, SeqNum::MIN)));
    assert_eq!(other.list("t", "", 10).await, Ok((Vec::new(), SeqNum::MIN)));
    assert_eq!(other.put("t", "a", cell(2, 3)).await, Ok(true));
    assert_eq!(one.get("t", "a").await, Ok((Some(cell(1, 5)), SeqNum::from_raw(7))));
    crate::cells::leaves_nothing(&*server.open("third").await).await;
}

/// A store whose data went away under it says so, whatever it is asked.
pub async fn is_gone(store: &dyn Store) {
    let floor = SeqNum::MIN;
    let answers = [
        store.get("t", "a").await.map(|_| ()),
        store.list("t", "", 1).await.map(|_| ()),
        store.put("t", "a", cell(2, 2)).await.map(|_| ()),
        store.advance(floor, floor, Vec::new()).await.map(|_| ()),
    ];
    for answer in answers {
        let why = answer.unwrap_err().to_string();
        assert!(why.contains("not there any more in format 1"), "{why}");
    }
}

/// What the store in each of these servers has to do, where the function `server` has one.
macro_rules! common_tests {
    () => {
        #[tokio::test]
        async fn the_common_suite() {
            if let Some(server) = server() {
                crate::server::common_suite(server).await;
            }
        }

        #[tokio::test]
        async fn killed_it_keeps_what_it_acknowledged_and_the_store_goes_on() {
            if let Some(server) = server() {
                crate::server::killed_under_load(server).await;
            }
        }

        #[tokio::test]
        async fn applications_share_a_server_and_leave_nothing() {
            if let Some(server) = server() {
                crate::server::shared(server).await;
            }
        }
    };
}
pub(crate) use common_tests;
