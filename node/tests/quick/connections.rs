//! A node's connections: their limit, who gets through at the limit, and their memory.

use std::fs::read_to_string;
use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;

use flexlog_client::{AccessRefusal, Client, ClientBuilder, Log};
use flexlog_testkit::process::Process;
use flexlog_testkit::wait::{PATIENCE, eventually};
use flexlog_testkit::{binary, free_addresses, http, json_lines, memory_folder, outcome, until};
use tempfile::TempDir;

const OVER_LIMIT: Option<AccessRefusal> = Some(AccessRefusal::OverLimit);

struct Node {
    process: Process,
    _folder: TempDir,
}

impl Node {
    /// Runs the server command `words` with a limit on open files.
    fn launch(files: usize, words: &str) -> Self {
        let folder = memory_folder();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("ulimit -n {files} && exec \"$0\" \"$@\"")]).arg(binary());
        command
            .args(words.split_whitespace())
            .args(["--segment", "8MiB", "--area-limit", "128MiB", "--dir"])
            .arg(folder.path());
        command.env("RUST_LOG", "info");
        command.env("FLEXLOG_CORES", "1").env("FLEXLOG_DETECT", "3s").env("FLEXLOG_REPLICA_TIMEOUT", "6s");
        Self { process: Process::launch(command), _folder: folder }
    }

    fn up(files: usize, options: &str) -> Self {
        let mut node = Self::launch(files, &format!("up --shards 1 --replicas 1 --listen 127.0.0.1:0 {options}"));
        node.process.wait_until_ready();
        node
    }

    fn run(&self, words: &str) -> String {
        flexlog(self.process.address(), words)
    }

    async fn open(&self, builder: ClientBuilder) -> Log {
        builder.connect(self.process.address()).await.unwrap().color("events").await.unwrap()
    }

    /// Connects writers until one is refused. Returns the others, and that one.
    async fn fill(&self) -> (Vec<Log>, Log) {
        let mut writers = Vec::new();
        loop {
            let log = self.open(builder()).await;
            if let Err(error) = log.append("x").await {
                assert!(error.access_refusal() == OVER_LIMIT && error.is_retryable(), "{error}");
                assert!(error.to_string().contains("ulimit -n"), "{error}");
                return (writers, log);
            }
            writers.push(log);
        }
    }

    fn heap_bytes(&self) -> usize {
        let status = read_to_string(format!("/proc/{}/status", self.process.pid().as_raw_nonzero())).unwrap();
        status.split_once("RssAnon:").unwrap().1.split_whitespace().next().unwrap().parse::<usize>().unwrap() << 10
    }
}

fn flexlog(address: &str, words: &str) -> String {
    let mut command = Command::new(binary());
    command.args(words.split(' ')).args(["--cluster", address]);
    outcome(command, "x\n").unwrap()
}

fn builder() -> ClientBuilder {
    Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE).connect_timeout(PATIENCE)
}

fn silent_sockets(address: &str, count: usize) -> Vec<TcpStream> {
    (0..count).map(|_| TcpStream::connect(address).unwrap()).collect()
}

#[tokio::test]
async fn the_limit_follows_the_open_files_and_operators_get_through() {
    for (files, slots) in [(128, 72), (256, 176)] {
        let port = &free_addresses(1)[0];
        let node = Node::up(files, &format!("--http {port}"));
        let (mut writers, refused) = node.fill().await;
        assert_eq!(writers.len(), slots);
        let _sockets = silent_sockets(node.process.address(), files);
        assert!(node.run("status").contains("connections are in use"));
        node.run("color create other");
        assert_eq!(http::request(port, "POST /v1/colors/events/records", "", b"x").unwrap().status / 100, 2);
        writers[0].append("x").await.unwrap();

        writers.clear();
        eventually("the refused client gets a slot", async || refused.append("x").await.is_ok()).await;
        assert!(!node.process.log().contains("cannot accept"), "{}", node.process.log());
    }
}

#[tokio::test]
async fn a_node_joins_a_full_one() {
    let addresses = free_addresses(2);
    let serve = |own: &str| Node::launch(256, &format!("serve --http none --listen {own} --peers {}", addresses[0]));
    let mut full = serve(&addresses[0]);
    until("the node listens", || TcpStream::connect(&addresses[0]).is_ok());
    flexlog(&addresses[0], "cluster init --shards 1 --replicas 1 --timeout 5m");
    full.process.wait_until_ready();
    let _writers = full.fill().await;
    let mut joining = serve(&addresses[1]);
    joining.process.wait_until_ready();
    for node in [&full, &joining] {
        until("both nodes are up", || {
            let list = json_lines(&node.run("node ls --json"));
            (0..2).all(|index| list[0]["nodes"][index]["state"] == "up")
        });
    }
}

#[tokio::test]
async fn a_principal_gets_half_of_what_the_others_leave() {
    let node = Node::up(128, "--http none");
    let admin = node.run("rights enable");
    let run = |words: String| node.run(&format!("{words} --token {}", admin.trim()));
    let mut clients = Vec::new();
    for (name, total) in [("ann", 36), ("bob", 54), ("eve", 63)] {
        run(format!("role grant {name} append *"));
        let builder = builder().token(run(format!("token create {name}")));
        while clients.len() < total {
            // A connection that has just closed may still have its slot.
            let connect = async || builder.clone().connect(node.process.address()).await.ok();
            clients.push(eventually("the principal connects", connect).await);
        }
        assert_eq!(builder.connect(node.process.address()).await.unwrap_err().access_refusal(), OVER_LIMIT);
    }
}

#[test]
fn the_ports_leave_slots_to_other_clients() {
    let ports = free_addresses(2);
    let node = Node::up(128, &format!("--http {} --kafka {}", ports[0], ports[1]));
    let _sockets = [silent_sockets(&ports[0], 100), silent_sockets(&ports[1], 100)];
    for warning in ["HTTP is at its limit", "a Kafka connection is refused"] {
        until(warning, || node.process.log().contains(warning));
    }
    node.run("append events");
}

#[test]
fn the_http_port_shares_its_connections_among_threads() {
    let (folder, port) = (memory_folder(), &free_addresses(1)[0]);
    let mut command = Command::new(binary());
    command.args(["up", "--shards", "1", "--listen", "127.0.0.1:0", "--http", port, "--dir"]).arg(folder.path());
    command.args(["--segment", "8MiB", "--area-limit", "128MiB"]).env("FLEXLOG_HTTP_THREADS", "3");
    let mut process = Process::launch(command);
    process.wait_until_ready();
    let append = |_| http::request(port, "POST /v1/colors/events/records", "", b"x").unwrap().status / 100;
    std::thread::scope(|scope| {
        (0..8).for_each(|_| _ = scope.spawn(|| assert!((0..50).map(append).all(|status| status == 2))));
    });
    assert_eq!(flexlog(process.address(), "read events").lines().count(), 400);

    let own = format!("/proc/{}", process.pid().as_raw_nonzero());
    let names =
        std::fs::read_dir(format!("{own}/task")).unwrap().map(|it| read_to_string(it.unwrap().path().join("comm")));
    assert_eq!(names.flatten().filter(|name| name == "http\n").count(), 1 + 3);
    // DAX devices need huge pages, which the allocator would turn off.
    assert!(read_to_string(format!("{own}/status")).unwrap().contains("THP_enabled:\t1"));
    // Only the heap does without them.
    let mappings = read_to_string(format!("{own}/smaps")).unwrap();
    let mut heap = mappings.lines().skip_while(|line| !(line.starts_with("Size:") && line.ends_with(" 1048576 kB")));
    assert!(heap.find(|line| line.starts_with("VmFlags:")).unwrap().contains(" nh"));
}

/// A writer has two connections at a node, which may take 32 kB together.
async fn assert_idle_writers_are_small(options: &str, builder: ClientBuilder) {
    let node = Node::up(1024, &format!("--http none --cache 0 {options}"));
    let mut writers = Vec::new();
    let mut heap = Vec::new();
    for count in [20, 200] {
        while writers.len() < count {
            let log = node.open(builder.clone()).await;
            log.append(vec![7; 70_000]).await.unwrap();
            writers.push(log);
        }
        heap.push(node.heap_bytes());
    }
    let each = heap[1].saturating_sub(heap[0]) / 180;
    assert!(each <= 16_000, "{each} bytes for each connection");
}

#[tokio::test]
async fn an_idle_writer_is_small_after_a_large_append() {
    assert_idle_writers_are_small("", builder()).await;
}

#[cfg(feature = "quic")]
#[tokio::test]
async fn an_idle_writer_is_small_with_tls_too() {
    let folder = memory_folder();
    flexlog_testkit::cluster::make_certificates(folder.path(), &["root".to_owned()], &[]);
    let builder = builder().certificate(flexlog_client::Credentials::load(folder.path(), "client").unwrap());
    assert_idle_writers_are_small(&format!("--transport tls --certs {}", folder.path().display()), builder).await;
}

#[test]
fn clients_that_vanish_leave_neither_memory_nor_log_lines() {
    let node = Node::up(1024, "--http none");
    let mut hello = bytes::BytesMut::new();
    flexlog_protocol::wire::encode_hello(&flexlog_client::Hello::client(Default::default()), &mut hello);
    let [before, after] = [100, 1000].map(|count| {
        for _ in 0..count {
            let mut socket = TcpStream::connect(node.process.address()).unwrap();
            socket.write_all(&hello).unwrap();
            // Closing with unread input resets the connection.
            socket.peek(&mut [0]).unwrap();
        }
        node.heap_bytes()
    });
    assert!(after < before + 1000 * 300, "from {before} to {after} bytes");
    assert!(node.process.log().lines().count() < 20, "{}", node.process.log());
}
