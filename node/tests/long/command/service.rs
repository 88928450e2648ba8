//! What servers tell a service manager, which is a socket of the test's own.

use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use flexlog_testkit::cluster::Plan;
use flexlog_testkit::process::Signal;
use flexlog_testkit::{On, Server, folder, json_lines, text};

use super::{Running, flexlog};

/// A process, and the socket that it notifies.
struct Service {
    running: Running,
    socket: UnixDatagram,
}

impl Service {
    fn start(mut command: Command, socket: PathBuf) -> Self {
        command.env("NOTIFY_SOCKET", &socket);
        let socket = UnixDatagram::bind(socket).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        Self { running: Running::start(command), socket }
    }

    fn told(&self) -> String {
        let mut message = [0; 256];
        let length = self.socket.recv(&mut message).unwrap();
        text(&message[..length])
    }

    fn assert_silent(&self) {
        self.socket.set_nonblocking(true).unwrap();
        assert_eq!(self.socket.recv(&mut [0; 256]).unwrap_err().kind(), ErrorKind::WouldBlock);
        self.socket.set_nonblocking(false).unwrap();
    }

    fn stop(mut self) {
        self.running.child.signal(Signal::TERM);
        assert_eq!(self.told(), "STOPPING=1\n");
        assert!(self.running.child.wait().unwrap().success());
        self.assert_silent();
    }
}

fn up(data: &Path) -> Command {
    let mut command = flexlog(&["up", "--listen", "127.0.0.1:0", "--shards", "1", "--dir"]);
    command.arg(data);
    command
}

#[test]
fn up_is_ready_when_it_serves_and_never_if_it_cannot() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let path = |name: &str| folder.path().join(name);
    let first = Service::start(up(&path("data")), path("first"));
    assert_eq!(first.told(), "READY=1\n");
    let mut second = Service::start(up(&path("data")), path("second"));
    assert_eq!(second.running.child.wait().unwrap().code(), Some(1));
    second.assert_silent();
    first.stop();

    let mut unheard = up(&path("data"));
    unheard.env("NOTIFY_SOCKET", path("none"));
    let server = Server::spawn(unheard).unwrap();
    server.run_with(&["append", "a"], b"it serves all the same\n");
    assert!(server.terminate().1.contains("cannot tell the service manager READY=1"));
}

#[test]
fn processes_of_a_cluster_run_by_name_and_are_ready_once() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let sequencers = [("root", None), ("leaf-1", Some("root")), ("leaf-2", Some("root"))];
    let plan = Plan {
        sequencers: &sequencers,
        with_standby: &["leaf-1"],
        replicas: 1,
        is_quic: false,
        etcd: None,
        settings: "",
    };
    let file = plan.write(folder.path());
    let start = |words: &[&str]| {
        let mut command = flexlog(words);
        command.arg("--config").arg(&file.path);
        Service::start(command, folder.path().join(words.join("-")))
    };
    let (root, replica) = (start(&["run", "root"]), start(&["run", "replica-1"]));
    assert_eq!(replica.told(), "READY=1\n");
    // The replica has had the metadata from it, but its leaves are not there.
    root.assert_silent();
    replica.stop();

    let mut all = vec![root, start(&["replica", "1", "2"])];
    all.extend(["leaf-1", "leaf-2", "leaf-1-standby-1"].map(|name| start(&["run", name])));
    all.iter().for_each(|service| assert_eq!(service.told(), "READY=1\n"));
    let status = json_lines(&file.run("root", &["status", "--json", "--interval", "0"], "")).remove(0);
    assert!(status["processes"].as_array().unwrap().iter().all(|process| process["away"].is_null()), "{status}");
    all.into_iter().rev().for_each(Service::stop);

    // Its processes do not speak for it.
    let whole = Service::start(file.up(), folder.path().join("whole"));
    assert_eq!(whole.told(), "READY=1\n");
    whole.stop();
}
