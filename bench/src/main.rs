//! Measures FlexLog beside the limits of the machine it runs on.
//!
//! Every figure stands beside its baseline, measured in the same run, interleaved with it in time: the machines this runs
//! on are shared and noisy, so a ratio says more than a figure. Each subcommand prints a table, or with `--json` one
//! object, which `--out FILE` writes to a file too.

mod age;
mod api;
mod append;
mod appends;
mod cache;
mod catchup;
mod chance;
mod changes;
mod chart;
mod clients;
mod cluster;
mod cluster_append;
mod compaction;
#[cfg(feature = "peers")]
mod consensus;
mod echo;
mod edge;
mod failover;
mod functions;
mod instances;
mod kafka;
mod lines;
mod measure;
mod memory;
mod nats;
mod nodes;
mod ordering;
mod plot;
mod reads;
mod recovery;
mod replication;
#[cfg(feature = "rocksdb")]
mod rocks;
mod servers;
mod shards;
mod size;
mod storage;
mod stores;
mod tiers;
mod voters;
mod worker;
mod writer;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// A benchmark that could not be run, human-readable.
type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

#[derive(Parser)]
#[command(name = "bench", about = "Measures FlexLog beside the limits of the machine it runs on")]
struct Cli {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// Durable records per second in one store, beside raw copies of the same bytes.
    Storage(storage::StorageArgs),
    /// Conditions, tags, several colors at once and subscriptions, beside plain appends and reads.
    Api(api::ApiArgs),
    /// Appends over real sockets to an `up` process, beside a TCP echo (and fdatasync) of the same size.
    Append(append::AppendArgs),
    /// Processor time a record and records a second of an `up` process with two shards on two cores, beside one on one.
    Shards(shards::ShardsArgs),
    /// Appends into three nodes, beside NATS JetStream and etcd: latency, throughput, subscribers and failures.
    #[cfg(feature = "peers")]
    Consensus(consensus::ConsensusArgs),
    /// Appends into three nodes, beside NATS JetStream and etcd: not in this build, see below.
    ///
    /// Their clients take long to build and need protoc (apt-get install protobuf-compiler libprotobuf-dev):
    /// cargo run --release -p bench --features peers -- consensus
    #[cfg(not(feature = "peers"))]
    Consensus {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        args: Vec<String>,
    },
    /// Appends by HTTP, beside etcd's JSON gateway and NATS JetStream by WebSocket.
    #[cfg(feature = "peers")]
    Http(consensus::http::HttpArgs),
    /// Appends by HTTP, beside etcd's JSON gateway and NATS JetStream by WebSocket: not in this build, as `consensus`.
    #[cfg(not(feature = "peers"))]
    Http {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        args: Vec<String>,
    },
    /// Appends and reads in one store, beside the same in RocksDB.
    #[cfg(feature = "rocksdb")]
    Rocksdb(rocks::RocksArgs),
    /// Appends and reads in one store, beside the same in RocksDB: not in this build, see below.
    ///
    /// RocksDB takes many minutes to build and needs libclang, so this is for those who ask for it:
    /// CXXFLAGS=-march=native cargo run --release -p bench --features rocksdb -- rocksdb
    #[cfg(not(feature = "rocksdb"))]
    Rocksdb {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        args: Vec<String>,
    },
    /// How long it takes to read a record, beside a copy with a checksum.
    Reads(reads::ReadsArgs),
    /// How long a store takes to open, beside reading its area once.
    Recovery(recovery::RecoveryArgs),
    /// What records on SSD cost in memory, and how many bytes are written for those that move there.
    Tiers(tiers::TiersArgs),
    /// Numbers without records: the core, one position beside omnipaxos and libpaxos, and trees of positions.
    Ordering(ordering::OrderingArgs),
    /// What more replicas cost, in clusters of processes.
    Replication(replication::ReplicationArgs),
    /// For how long appends wait when a sequencer or a replica is killed, in a cluster of processes.
    Failover(failover::FailoverArgs),
    /// For how long a cluster with replicated metadata is out when its root and a replica are killed.
    Voters(voters::VotersArgs),
    /// The longest that a client waits during drains, changes of shape, moves and a backup, beside crashes.
    Changes(changes::ChangesArgs),
    /// How start, list and status grow with the number of colors, while a thousand clients are connected.
    Size(size::SizeArgs),
    /// What reads, trims, a start and a refill cost as three nodes grow tenfold twice, beside dd, cat and cp.
    Age(age::AgeArgs),
    /// The memory, the longest append and the stored bytes while three nodes compact a color.
    Compaction(compaction::CompactionArgs),
    /// Thousands of connected writers, clients that vanish, cold starts, tags and Kafka producers, beside NATS JetStream.
    Instances(instances::InstancesArgs),
    /// Holds the writers of `instances`.
    #[command(hide = true)]
    InstancesWorker,
    /// Where the tree stops scaling: a simulation of up to 1000 leaves, with costs that are measured here.
    Scale(ordering::scale::ScaleArgs),
    /// How fast a replica that was away comes back while others write, beside how fast they wrote what it lacks.
    Catchup(catchup::CatchupArgs),
    /// An ordered writer, beside appends without a condition.
    Writer(writer::WriterArgs),
    /// Appends by the C library and the Go package, beside the Rust client.
    Clients(clients::ClientsArgs),
    /// The Kafka port with librdkafka: beside the native client, or on three nodes beside another program.
    Kafka(kafka::KafkaArgs),
    /// Functions that run exactly once, beside Restate, DBOS, and a runtime that logs everything.
    Functions(functions::FunctionsArgs),
    /// The causal cache under SwiftCloud's workloads and YCSB, with injected delays, beside its targets.
    Cache(cache::CacheArgs),
    /// Functions near their users, with injected delays: beside running them at the primary, and beside workerd.
    Edge(edge::EdgeArgs),
    /// Draws the README's chart from the results of `consensus`, `rocksdb` and `ordering`.
    Chart(chart::ChartArgs),
    /// The worker that `functions` calls.
    #[command(hide = true)]
    FunctionsWorker(functions::WorkerArgs),
    /// Memory of the server while a gigabyte is written.
    Memory(memory::MemoryArgs),
    /// The flexlog command, for the server processes that are measured.
    #[command(hide = true, disable_help_flag = true)]
    Flexlog {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Opens a store that another process measures.
    #[command(hide = true)]
    Open(tiers::OpenArgs),
    /// What asks for numbers.
    #[command(hide = true)]
    OrderLoad(ordering::load::LoadArgs),
    /// A node of the baseline omnipaxos.
    #[command(hide = true)]
    OmniNode(ordering::omni::OmniArgs),
    /// An echo server, for the baseline.
    #[command(hide = true)]
    Echo(echo::EchoArgs),
}

#[cfg(not(feature = "peers"))]
fn without_peers(what: &str, args: &[String]) -> Outcome<()> {
    Err(format!(
        "this program was built without the clients of NATS and etcd, which need protoc. Run: cargo run --release -p bench \
         --features peers -- {what} {}",
        args.join(" ")
    )
    .into())
}

/// That of `flexlog`, since this program runs its servers too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[expect(clippy::print_stderr, reason = "this is where the program speaks to people")]
fn main() -> ExitCode {
    flexlog_node::huge_pages::allow_outside_heap();
    let result = match Cli::parse().what {
        What::Storage(args) => storage::run(&args),
        What::Api(args) => api::run(&args),
        What::Append(args) => append::run(&args),
        What::Shards(args) => shards::run(&args),
        #[cfg(feature = "peers")]
        What::Consensus(args) => consensus::run(&args),
        #[cfg(not(feature = "peers"))]
        What::Consensus { args } => without_peers("consensus", &args),
        #[cfg(feature = "peers")]
        What::Http(args) => consensus::http::run(&args),
        #[cfg(not(feature = "peers"))]
        What::Http { args } => without_peers("http", &args),
        #[cfg(feature = "rocksdb")]
        What::Rocksdb(args) => rocks::run(&args),
        #[cfg(not(feature = "rocksdb"))]
        What::Rocksdb { args } => Err(format!(
            "this program was built without RocksDB. Run: CXXFLAGS=-march=native cargo run --release -p bench \
             --features rocksdb -- rocksdb {}",
            args.join(" ")
        )
        .into()),
        What::Reads(args) => reads::run(&args),
        What::Recovery(args) => recovery::run(&args),
        What::Tiers(args) => tiers::run(&args),
        What::Open(args) => tiers::open_and_tell(&args),
        What::Writer(args) => writer::run(&args),
        What::Clients(args) => clients::run(&args),
        What::Kafka(args) => kafka::run(&args),
        What::Functions(args) => functions::run(&args),
        What::FunctionsWorker(args) => functions::serve(&args),
        What::Cache(args) => cache::run(&args),
        What::Edge(args) => edge::run(&args),
        What::Chart(args) => chart::run(&args),
        What::Memory(args) => memory::run(&args),
        What::Replication(args) => replication::run(&args),
        What::Failover(args) => failover::run(&args),
        What::Size(args) => size::run(&args),
        What::Age(args) => age::run(&args),
        What::Compaction(args) => compaction::run(&args),
        What::Instances(args) => instances::run(&args),
        What::InstancesWorker => instances::writers::serve(),
        What::Scale(args) => ordering::scale::run(&args),
        What::Changes(args) => changes::run(&args),
        What::Voters(args) => voters::run(&args),
        What::Catchup(args) => catchup::run(&args),
        What::Ordering(args) => ordering::run(&args),
        What::OrderLoad(args) => ordering::load::serve(args),
        What::OmniNode(args) => ordering::omni::serve(args),
        What::Flexlog { args } => {
            // A server must not outlive the bench that measures it, however that ends.
            let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
            return flexlog_node::cli::main_with(std::iter::once("flexlog".to_owned()).chain(args));
        }
        What::Echo(args) => echo::serve(&args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error}");
            ExitCode::FAILURE
        }
    }
}
