//! `flexlog serve`: one node of a cluster.

use std::cell::{Cell, RefCell};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Args};
use flexlog_client::Client;
use flexlog_protocol::limits::DEFAULT_PORT;
use flexlog_server::http::Entrance;
use flexlog_server::node::{self, Event, Exit, Options};
use flexlog_server::transport::Transport;
use flexlog_service::lifecycle;
use tokio::sync::oneshot;

use super::cluster::init::whole_seconds;
use super::http::{HttpArgs, Opener, close_after};
use super::kafka::{Kafka, KafkaArgs};
use super::output::{announce, note_if_unoptimized};
#[cfg(feature = "quic")]
use super::rights::EncryptedTransport;
use super::rights::Mode;
use super::storage::StorageArgs;
use super::{Stop, absolute, address, amount, logging, note};

/// How long the servers may take to stop after the drain.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments of `flexlog serve`.
#[derive(Args)]
#[command(mut_args = with_variable)]
pub(crate) struct ServeArgs {
    /// The folder for this node's data; created if necessary.
    #[arg(long, value_name = "DIR", default_value = "./flexlog-data")]
    dir: PathBuf,
    /// Zeroed devdax devices for the areas of new replicas, one for each, separated by commas [default: areas are files
    /// in --dir].
    #[arg(long, value_name = "DEVICE")]
    devdax: Vec<PathBuf>,
    /// Convert the folder of a stopped `flexlog up` into a cluster's first node, with its data. Cannot be undone.
    #[arg(long)]
    convert: bool,
    /// Where to listen for clients and other nodes.
    #[arg(long, value_name = "ADDR", default_value_t = format!("127.0.0.1:{DEFAULT_PORT}"), value_parser = address)]
    listen: String,
    /// The address at which clients and other nodes reach this node [default: same as --listen].
    #[arg(long, value_name = "ADDR", value_parser = address)]
    advertise: Option<String>,
    /// The comma-separated addresses of all initial nodes, including this one. To join a cluster, any of its nodes
    /// [default: only this node].
    #[arg(long, value_name = "ADDR", value_parser = address)]
    peers: Vec<String>,
    /// The node's permanent name [default: its first advertised address].
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The node's failure domain, such as a rack, or a path of up to 4 levels such as eu/fra/rack1. Copies are spread
    /// over zones, and each has a sequencer.
    #[arg(long, value_name = "PATH")]
    zone: Option<String>,
    /// How many cores this node contributes to the number of shards [default: all that it may use].
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, 65_536))]
    cores: Option<u32>,
    /// How long any node of the cluster may be unreachable before its replicas and vote move to other nodes.
    #[arg(long, value_name = "TIME", value_parser = whole_seconds)]
    replace_after: Option<Duration>,
    /// How long a leader may be unreachable before another node takes over. Above 300ms, it also delays crash
    /// detection.
    #[arg(long, value_name = "TIME", default_value = "300ms", value_parser = timeout)]
    detect: Duration,
    /// How long a replica may stall before its shard continues without it. Above 1s, it also delays crash detection.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = timeout)]
    replica_timeout: Duration,
    /// The timeout for handing work over to other nodes after SIGTERM. A second signal stops the node immediately.
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = timeout)]
    drain_timeout: Duration,
    #[command(flatten)]
    log: logging::LogArgs,
    #[command(flatten)]
    security: SecurityArgs,
    #[command(flatten, next_help_heading = "Storage, for each replica of this node")]
    storage: StorageArgs,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    kafka: KafkaArgs,
}

#[derive(Args)]
#[command(next_help_heading = "Security")]
struct SecurityArgs {
    /// The access mode. Required for a non-loopback address.
    #[arg(long, value_enum, value_name = "MODE", ignore_case = true)]
    access: Option<Mode>,
    /// A file with a secret of 16 bytes or more that all nodes share. It admits nodes, and works as an admin's token.
    #[arg(long, hide_env_values = true, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Use TLS with the certificate in this PEM file. It is reloaded when it changes.
    #[arg(long, value_name = "FILE", requires_all = ["key", "ca"])]
    cert: Option<PathBuf>,
    /// The private key of the certificate.
    #[arg(long, hide_env_values = true, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// The CA that has signed the certificates of all nodes.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// With --cert: the encrypted transport, the same on all nodes. Clients detect it [default: tls].
    #[cfg(feature = "quic")]
    #[arg(long, value_enum, value_name = "NAME", ignore_case = true, requires = "cert")]
    transport: Option<EncryptedTransport>,
}

impl SecurityArgs {
    fn transport(&self) -> Result<Transport, Stop> {
        match (&self.cert, &self.key, &self.ca) {
            #[cfg(feature = "quic")]
            (Some(cert), Some(key), Some(ca)) => {
                let credentials = Transport::node_credentials(&absolute(cert), &absolute(key), &absolute(ca))?;
                Ok(self.transport.unwrap_or(EncryptedTransport::Tls).with(credentials))
            }
            (None, _, None) => Ok(Transport::Tcp),
            (None, _, Some(_)) => Err(Stop::Usage(
                "a node with --ca or FLEXLOG_CA needs --cert and --key: add them, or unset FLEXLOG_CA to run without TLS"
                    .to_owned(),
            )),
            _ => Err(Stop::Usage("this program was built without TLS: build it with the feature quic".to_owned())),
        }
    }
}

/// Gives an option the variable `FLEXLOG_` and its name.
fn with_variable(option: Arg) -> Arg {
    let Some(long) = option.get_long() else { return option };
    let own = format!("FLEXLOG_{}", long.to_uppercase().replace('-', "_"));
    let variable = option.get_env().map_or(own.into(), ToOwned::to_owned);
    let option = option.env(variable);
    match option.get_action() {
        ArgAction::Append => option.value_delimiter(','),
        ArgAction::SetTrue => option.value_parser(BoolishValueParser::new()),
        _ => option,
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    amount::wait(text, 3600)
}

impl ServeArgs {
    fn options(&self) -> Result<Options, Stop> {
        let available = || std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
        Ok(Options {
            storage: self.storage.options(&self.dir),
            devdax: self.devdax.iter().map(PathBuf::as_path).map(absolute).collect(),
            convert: self.convert,
            listen: self.listen.clone(),
            advertise: self.advertise.clone(),
            peers: self.peers.clone(),
            name: self.name.clone(),
            zone: self.zone.clone(),
            cores: self.cores.unwrap_or_else(available),
            access: self.security.access.map(Into::into),
            secret_file: self.security.secret_file.as_deref().map(absolute),
            transport: self.security.transport()?,
            http: self.http.door(),
            kafka: self.kafka.endpoint(),
            replace_after: self.replace_after,
            detect: self.detect,
            replica_timeout: self.replica_timeout,
            drain_timeout: self.drain_timeout,
        })
    }
}

pub(crate) async fn run(args: ServeArgs) -> Result<(), Stop> {
    let _spans = logging::start(&args.log);
    let options = args.options()?;
    let peers: Vec<&str> = args.peers.iter().map(String::as_str).collect();
    let context = args.storage.context();
    let http = args.http.start(&context, &args.listen, &peers, Client::builder())?;
    let own = args.advertise.as_ref().unwrap_or(&args.listen);
    let Kafka { port: kafka, line } = args.kafka.start(&http.opener, Some(own))?;
    note_if_unoptimized(args.log.is_json());
    let announcer = Announcer {
        opener: http.opener.clone(),
        http: RefCell::default(),
        kafka: line,
        has_notified: Cell::new(false),
    };
    // The port stays open while the node drains, so that `/ready` can say so.
    let (close, closed) = oneshot::channel::<()>();
    let port = tokio::spawn(http.until(close_after(kafka, async { _ = closed.await })));
    let stop = node::Stop {
        requested: Box::pin(lifecycle::shutdown_signal()?),
        hurried: Box::pin(async {
            match lifecycle::shutdown_signal() {
                Ok(signal) => signal.await,
                Err(_) => std::future::pending().await,
            }
        }),
        close_clients: Box::pin(async {
            tokio::spawn(exit_if_stuck());
            drop(close);
            // The task fails only if the runtime shuts down.
            _ = port.await;
        }),
    };
    match node::run(options, context, Rc::new(move |event| announcer.on_event(event)), stop).await? {
        Exit::Stopped => Ok(()),
        Exit::Replace => Err(replace_process()),
    }
}

/// Runs the same command line under the same process id, which needs no service manager. Returns only on failure.
fn replace_process() -> Stop {
    // The link also works after an upgrade has replaced the file, but gives the process another name.
    let program = std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let mut arguments = std::env::args_os();
    let error = Command::new(program).arg0(arguments.next().unwrap_or_default()).args(arguments).exec();
    Stop::Failed(format!("the node cannot restart itself: {error}. Start it again"))
}

/// Ends the process if its threads do not stop, as when one waits for a dead disk. Stores survive that like a crash.
async fn exit_if_stuck() {
    tokio::time::sleep(STOP_TIMEOUT).await;
    note(&format!("the node's servers did not stop within {} s: check its disks", STOP_TIMEOUT.as_secs()));
    std::process::exit(1);
}

/// Tells the operator and the service manager how the start goes.
struct Announcer {
    opener: Opener,
    /// The lines about the HTTP and Kafka ports, which follow `ready`.
    http: RefCell<Option<String>>,
    kafka: Option<String>,
    has_notified: Cell<bool>,
}

impl Announcer {
    fn on_event(&self, event: Event) {
        match event {
            Event::Listening { name, address, folder } => {
                announce(&format!("node '{name}' at {address}, data in {}", folder.display()));
            }
            Event::Waiting(awaited) => {
                announce(&format!("waiting: {awaited}"));
                // `systemctl start` must return, so that the operator can run `flexlog cluster init`.
                self.notify();
            }
            Event::Serving(dialer, address) => _ = self.http.replace(self.opener.open(Entrance::Node(dialer, address))),
            Event::Ready(address) => {
                let lines = self.http.take().into_iter().chain(self.kafka.clone());
                let ports: String = lines.map(|line| format!("\n{line}")).collect();
                announce(&format!("ready {address}{ports}"));
                self.notify();
            }
        }
    }

    fn notify(&self) {
        if !self.has_notified.replace(true) {
            lifecycle::notify_ready();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_has_a_variable() {
        let command = ServeArgs::augment_args(clap::Command::new("serve"));
        assert!(command.get_arguments().count() > 25);
        for option in command.get_arguments() {
            let variable = option.get_env().and_then(|name| name.to_str());
            assert!(variable.is_some_and(|name| name.starts_with("FLEXLOG_")), "{}", option.get_id());
        }
    }
}
