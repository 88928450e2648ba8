//! `flexlog inspect --records`: prints the records of a folder that no process uses.

use std::collections::BTreeSet;

use clap::Args;
use flexlog_console::{count, note};
use flexlog_protocol::media::{LogStore, Query};
use flexlog_protocol::{Color, ReplicaId, SeqNum};
use flexlog_replica::Replica;
use flexlog_server::archive::Archives;
use flexlog_server::commit_file;
use flexlog_storage_pm::inspect;

use super::{Folders, unreadable};
use crate::cli::Stop;
use crate::cli::output::Output;

/// The most records and bytes of one read.
const BATCH_RECORDS: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;

/// The options that print records.
#[derive(Args)]
pub(super) struct RecordArgs {
    /// Print the records of one replica instead, as lines of JSON that `append --input json` accepts.
    #[arg(long, conflicts_with = "entries")]
    pub(super) records: bool,
    /// With --records: print only the color with this id, and omit color names.
    #[arg(long, value_name = "ID", requires = "records")]
    color_id: Option<u64>,
    /// With --color-id, start at this number.
    #[arg(long, value_name = "NUMBER", requires = "color_id", value_parser = flexlog_console::number)]
    from: Option<SeqNum>,
    /// With --records: the archive location, as in the node's --archive.
    #[arg(long, value_name = "ADDRESS", requires = "records")]
    archive: Option<String>,
}

pub(super) fn run(folders: &Folders, args: &RecordArgs) -> Result<(), Stop> {
    let found = folders.replicas()?;
    let Some((dir, ssd)) = found.first().filter(|_| folders.dir.join("area").exists()) else {
        return Err(Stop::Usage(format!("--records reads one replica: name its folder in {}", folders.dir.display())));
    };
    let archives = args.archive.as_deref().map(Archives::open).transpose();
    let archives = archives.map_err(|error| Stop::Usage(error.to_string()))?;
    let archive = |owner, store| archives.as_ref().map(|archives| archives.of_store(owner, store));
    let (store, mut recovered) = inspect::open_read_only(dir, ssd.as_deref(), &archive).map_err(unreadable)?;
    let history = commit_file::read(dir);
    history.restore_commit(&mut recovered);
    let (replica, _) = Replica::restore(ReplicaId::default(), history.shard, recovered)
        .map_err(|error| Stop::Failed(format!("{}: {error}: see `flexlog verify`", dir.display())))?;

    let mut colors: BTreeSet<Color> = replica.numbered_colors(|_| true).collect();
    if let Some(id) = args.color_id {
        colors.retain(|color| color.0 == id);
        if colors.is_empty() {
            return Err(Stop::Usage(format!("{} has no color {id}: `flexlog inspect` lists its ids", dir.display())));
        }
    }
    let mut output = Output::new(true);
    let mut is_complete = true;
    for color in colors {
        is_complete &= print_color(&mut output, &store, &replica, color, args)?;
    }
    output.flush()?;
    if is_complete { Ok(()) } else { Err(Stop::Told) }
}

/// Returns whether all of the color's records were readable.
fn print_color(
    output: &mut Output,
    store: &impl LogStore,
    replica: &Replica,
    color: Color,
    args: &RecordArgs,
) -> Result<bool, Stop> {
    let name = args.color_id.is_none().then(|| format!("lost-{}", color.0));
    let mut from = args.from.max(replica.trim_point(color).map(SeqNum::above)).unwrap_or(SeqNum::MIN);
    let mut uncommitted = 0_u64;
    let outcome = loop {
        let mut records = Vec::new();
        let query = Query::new(color, from..SeqNum::MAX).limit(BATCH_RECORDS, BATCH_BYTES);
        let read = store.read_through(query, &mut records);
        let Some((last, _)) = records.last() else { break read };
        from = last.above();
        for (number, record) in replica.visible(color, records) {
            uncommitted += u64::from(Some(number) > replica.last_number(color));
            output.whole_record(name.as_deref(), number, &record)?;
        }
    };
    if uncommitted > 0 {
        note(&format!("color {}: the last {} may never have been acknowledged", color.0, count(uncommitted, "record")));
    }
    if let Err(error) = &outcome {
        note(&format!("{error}. To continue after it, use --color-id {} with --from", color.0));
    }
    Ok(outcome.is_ok())
}
