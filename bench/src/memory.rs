//! `memory`: the server's anonymous memory while a gigabyte of records is written.

use clap::Args;
use flexlog_client::{Client, Record};
use flexlog_testkit::process::Process;
use serde_json::json;

use crate::Outcome;
use crate::appends::{CLIENT_WINDOW, Window};
use crate::measure::{Output, columns, folder_in, runtime};
use crate::servers::{self, anonymous_bytes};

/// Arguments of `bench memory`.
#[derive(Args)]
pub(crate) struct MemoryArgs {
    /// Records of 1 KiB to write.
    #[arg(long, default_value_t = 1 << 20)]
    records: u64,
    /// Where the folder is made.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

pub(crate) fn run(args: &MemoryArgs) -> Outcome<()> {
    let runtime = runtime()?;
    let folder = folder_in(&args.tmpfs)?;
    let server = servers::up(folder.path(), 1)?;
    let before = anonymous_bytes(server.id())?;
    let (most, index) = runtime.block_on(write(args.records, &server))?;
    let object = json!({
        "records": args.records,
        "size": 1024,
        "anonymous_mib_before": before >> 20,
        "anonymous_mib_most": most >> 20,
        "index_bytes_per_record_and_replica": index,
    });
    args.output.tell(&object, || {
        columns([[
            ("records of 1 KiB", args.records.to_string()),
            ("anonymous MiB before", (before >> 20).to_string()),
            ("at most", (most >> 20).to_string()),
            ("index bytes a record and replica", format!("{index:.1}")),
        ]]);
    })
}

/// Writes all, and gives the most anonymous bytes seen and the index bytes of a record on one replica.
async fn write(records: u64, server: &Process) -> Outcome<(u64, f64)> {
    let client = Client::connect(server.address()).await?;
    let log = client.color("bench").await?;
    let record = Record::new(vec![b'x'; 1024])?;
    let (mut most, mut window) = (0, Window::new(CLIENT_WINDOW));
    for i in 0..records {
        window.push(log.submit(record.clone()).await?).await?;
        if i % 4096 == 0 {
            most = most.max(anonymous_bytes(server.id())?);
        }
    }
    window.finish().await?;
    most = most.max(anonymous_bytes(server.id())?);
    let status = client.status().await?;
    let replica = status.shards.first().and_then(|shard| shard.replicas.first()).ok_or("the cluster has no replica")?;
    Ok((most, replica.index_bytes as f64 / replica.records as f64))
}
