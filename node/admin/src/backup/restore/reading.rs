//! Reads the records of a backup's colors. Small colors lie side by side in their packs, and are read together.

use std::collections::BTreeMap;

use bytes::Bytes;
use flexlog_protocol::SeqNum;
use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryStreamExt, future, stream};

use crate::backup::manifest::{Chunk, Entry, Pack};
use crate::backup::repository::pack_name;
use crate::backup::{Error, Repository, compressed};
use crate::snapshot::{Records, off_thread, shows};

/// Chunks of a color that are read ahead.
const CHUNKS: usize = 3;
/// The most stored bytes of a small color, and the most memory of its records.
const SMALL_STORED_BYTES: u64 = 64 << 10;
const SMALL_MEMORY_BYTES: u64 = 256 << 10;
/// The memory of a decoded record beside its content.
const RECORD_BYTES: u64 = 128;
/// The most unwanted bytes between two chunks that one request reads.
const MAX_GAP: u64 = 64 << 10;
/// The requests in flight for one group of colors.
const READS: usize = 8;

/// The records of each chunk of a small color.
pub(super) type Loaded = Vec<Records>;

/// The records that a color had at the cut: the `loaded` ones, or else those from the chunk with `from` on.
pub(super) fn records<'a>(
    repository: &'a Repository,
    entry: &'a Entry,
    loaded: Option<Loaded>,
    from: SeqNum,
) -> LocalBoxStream<'a, Result<Records, Error>> {
    let stored = match loaded {
        Some(loaded) => stream::iter(loaded).map(Ok).boxed_local(),
        None => {
            let chunks = stream::iter(&entry.chunks).filter(move |chunk| future::ready(chunk.last >= from));
            chunks.map(|chunk| repository.records(*chunk)).buffered(CHUNKS).boxed_local()
        }
    };
    let visible = stored.map_ok(|mut records| {
        let mut holes = entry.compacted.holes.probe();
        records.retain(|(number, record)| !holes.contains(*number) && shows(&entry.image, *number, record));
        records
    });
    visible.boxed_local()
}

/// Loads the small ones among these colors. One with a missing or damaged chunk is left to [`records`], which names it.
pub(super) async fn load_small(repository: &Repository, entries: &[&Entry]) -> Result<Vec<Option<Loaded>>, Error> {
    let small = |entry: &&Entry| (entry.stored_bytes() <= SMALL_STORED_BYTES).then(|| entry.chunks.clone());
    let colors = Vec::from_iter(entries.iter().map(small));
    let mut chunks = Vec::from_iter(colors.iter().flatten().flatten().copied());
    chunks.sort_by_key(|chunk| (chunk.pack, chunk.offset));
    let spans = chunks.chunk_by(|one, next| one.pack == next.pack && next.range().start <= one.range().end + MAX_GAP);
    let mut reads = stream::iter(spans).map(|span| read_span(repository, span.to_vec())).buffer_unordered(READS);
    let mut stored = BTreeMap::new();
    while let Some(read) = reads.next().await {
        match read {
            Err(error) if error.is_fault() => {}
            read => stored.extend(read?),
        }
    }
    Ok(off_thread(move || colors.into_iter().map(|chunks| decode(&chunks?, &stored)).collect()).await?)
}

/// The bytes of chunks, by their pack and offset.
type Stored = BTreeMap<(Pack, u32), Bytes>;

/// Reads ascending chunks of one pack with one request.
fn read_span(repository: &Repository, chunks: Vec<Chunk>) -> impl Future<Output = Result<Stored, Error>> + use<> {
    repository.call(move |objects| {
        let (Some(first), Some(last)) = (chunks.first(), chunks.last()) else { return Ok(Stored::new()) };
        let span = objects.get_range(&pack_name(first.pack), first.range().start..last.range().end)?;
        let copy = |chunk: &Chunk| {
            let bytes = span.get((chunk.offset - first.offset) as usize..)?.get(..chunk.len as usize)?;
            Some(((chunk.pack, chunk.offset), Bytes::copy_from_slice(bytes)))
        };
        Ok(chunks.iter().filter_map(copy).collect())
    })
}

/// `None` if a chunk is absent or damaged, or the records would take too much memory.
fn decode(chunks: &[Chunk], stored: &Stored) -> Option<Loaded> {
    let mut loaded = Loaded::new();
    let mut memory = 0_u64;
    for chunk in chunks {
        let bytes = stored.get(&(chunk.pack, chunk.offset))?;
        let content = if chunk.is_compressed { compressed::content_len(bytes)? } else { bytes.len() };
        memory = memory.saturating_add(chunk.records.saturating_mul(RECORD_BYTES)).saturating_add(content as u64);
        if memory > SMALL_MEMORY_BYTES {
            return None;
        }
        loaded.push(chunk.decode(bytes.clone())?);
    }
    Some(loaded)
}
