//! A serverless platform for tests: it starts, clones and invokes instances, and keeps the history of their appends.

use std::cell::{Cell, RefCell};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use flexlog_testkit::nodes::Nodes;
use flexlog_testkit::process::Guard;
use flexlog_testkit::wait::PATIENCE;
use flexlog_testkit::{memory_folder, until};
use serde::de::DeserializeOwned;
use serde_json::json;
use tempfile::TempDir;

use super::guest::{CONTROL, Invocation};
use super::history::{self, Append, Outcome};

/// The control socket of one process.
struct Control(UnixStream);

impl Control {
    fn accept(listener: &UnixListener) -> Self {
        let (stream, _) = until("an instance starts", || listener.accept());
        stream.set_read_timeout(Some(2 * PATIENCE)).unwrap();
        Self(stream)
    }

    fn send(&self, invocation: &Invocation) {
        (&self.0).write_all(format!("{}\n", json!(invocation)).as_bytes()).unwrap();
    }

    fn receive<T: DeserializeOwned>(&self) -> T {
        let line = BufReader::new(&self.0).lines().next().expect("the instance has crashed");
        serde_json::from_str(&line.expect("the instance hangs")).unwrap()
    }

    fn call<T: DeserializeOwned>(&self, invocation: &Invocation) -> T {
        self.send(invocation);
        self.receive()
    }
}

pub struct Platform {
    /// The nodes that new instances connect to.
    pub addresses: String,
    /// The timeout of new instances' appends and requests.
    pub timeout: Duration,
    listener: UnixListener,
    /// A process without a client, of which new instances are forks.
    template: Control,
    started: Cell<usize>,
    history: RefCell<Vec<Append>>,
    _process: Guard,
    _folder: TempDir,
}

impl Platform {
    pub fn of(nodes: &Nodes) -> Self {
        Self::with(nodes.addresses(), |program| match &nodes.net {
            Some(net) => net.command("client", program),
            None => Command::new(program),
        })
    }

    /// Runs the instances by the `command` for a program.
    pub fn with(addresses: String, command: impl FnOnce(&str) -> Command) -> Self {
        let folder = memory_folder();
        let path = folder.path().join("control");
        let listener = UnixListener::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();
        let mut command = command(std::env::current_exe().unwrap().to_str().unwrap());
        command.args(["--exact", "serve::instances::guest::main", "--nocapture", "--test-threads=1"]);
        let process = Guard::spawn(command.env(CONTROL, path).stdout(Stdio::null()));
        Self {
            addresses,
            timeout: PATIENCE,
            template: Control::accept(&listener),
            listener,
            started: Cell::new(0),
            history: RefCell::default(),
            _process: process,
            _folder: folder,
        }
    }

    fn fork(&self, parent: &Control) -> Instance<'_> {
        parent.call::<()>(&Invocation::Fork);
        let id = self.started.replace(self.started.get() + 1);
        Instance { platform: self, control: Control::accept(&self.listener), id, in_flight: Vec::new() }
    }

    /// Starts an instance that has connected and looked up its color.
    pub fn start(&self) -> Result<Instance<'_>, String> {
        Ok(self.start_many(1)?.remove(0))
    }

    /// Like [`Platform::start`], for instances that connect at once.
    pub fn start_many(&self, count: usize) -> Result<Vec<Instance<'_>>, String> {
        let instances = Vec::from_iter((0..count).map(|_| self.fork(&self.template)));
        for instance in &instances {
            instance.control.send(&Invocation::Connect { addresses: self.addresses.clone(), timeout: self.timeout });
        }
        for instance in &instances {
            instance.control.receive::<Result<(), String>>()?;
        }
        Ok(instances)
    }

    /// Runs these instances at once until their appends have outcomes. Returns the first failure.
    pub fn finish(&self, instances: &mut [Instance<'_>]) -> Result<(), String> {
        for instance in &*instances {
            instance.control.send(&Invocation::Finish);
        }
        let mut history = self.history.borrow_mut();
        let mut result = Ok(());
        for instance in instances {
            let outcomes: Vec<Outcome> = instance.control.receive();
            assert_eq!(outcomes.len(), instance.in_flight.len());
            for (index, outcome) in instance.in_flight.drain(..).zip(outcomes) {
                history[index].outcome = outcome;
                if result.is_ok() && !matches!(history[index].outcome, Outcome::Acknowledged(_)) {
                    result = Err(format!("{:?}", history[index]));
                }
            }
        }
        result
    }

    /// Checks the history against what the cluster holds now, and returns the number of records.
    #[track_caller]
    pub fn check(&self) -> usize {
        let stored = until("a reader connects", || self.start()).control.call(&Invocation::Read);
        history::check(&self.history.borrow(), &stored).unwrap();
        stored.len()
    }
}

/// A process with a client. It is frozen between calls, and vanishes when it is dropped.
pub struct Instance<'a> {
    platform: &'a Platform,
    control: Control,
    id: usize,
    /// Indexes into the history.
    in_flight: Vec<usize>,
}

impl Instance<'_> {
    /// A copy of its memory, as a process. The copy's connections seem alive until it writes to them.
    pub fn snapshot(&self) -> Self {
        let mut clone = self.platform.fork(&self.control);
        for &index in &self.in_flight {
            let Append { call, payload, .. } = self.platform.history.borrow()[index].clone();
            clone.record(call, payload);
        }
        clone
    }

    fn record(&mut self, call: usize, payload: String) {
        let mut history = self.platform.history.borrow_mut();
        self.in_flight.push(history.len());
        history.push(Append { call, instance: self.id, payload, outcome: Outcome::Unknown("in flight".to_owned()) });
    }

    /// Begins pipelined appends, and leaves them in flight.
    pub fn submit(&mut self, payloads: impl IntoIterator<Item: ToString>) {
        let payloads = Vec::from_iter(payloads.into_iter().map(|payload| payload.to_string()));
        for payload in &payloads {
            let call = self.platform.history.borrow().len();
            self.record(call, payload.clone());
        }
        self.control.call(&Invocation::Submit(payloads))
    }

    /// Appends a record. It must be acknowledged, as must those in flight.
    #[track_caller]
    pub fn append(&mut self, payload: &str) {
        self.submit([payload]);
        self.platform.finish(std::slice::from_mut(self)).unwrap();
    }

    /// Acts as a gateway that forgets the connections: the nodes notice, and the client does not until it writes.
    pub fn lose_connections(&self) {
        self.control.call(&Invocation::LoseConnections)
    }

    pub fn close(self) {
        self.control.call(&Invocation::Close)
    }
}
