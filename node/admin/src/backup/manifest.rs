//! The manifest: a backup's colors, and the locations of their records.
//!
//! ```text
//! body    length 4 | JSON: the header and the entries | an `Image` as on the wire, with a color for each entry
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use flexlog_protocol::api::Retention;
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::holes::{Compacted, PackedHoles};
use flexlog_protocol::transfer::{ColorImage, Image};
use flexlog_protocol::{ClusterId, Labels, SeqNum, ShardId};
use serde::{Deserialize, Serialize};

use super::lost::Losses;
use super::{Error, LostRecords, Taken, compressed, format};
use crate::ranges::Ranges;
use crate::snapshot::Records;

/// A backup's identity, time and size.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Summary {
    /// Its sequence number in the repository, from 1.
    pub id: u64,
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The time of its cut, in Unix milliseconds by the command's clock.
    pub time_ms: u64,
    /// Whether it has all colors of the cluster, and lacks no record.
    pub is_whole: bool,
    /// How many colors it has.
    pub colors: u64,
    /// The bytes that a restore of all of them reads.
    pub bytes: u64,
    /// The number of records that the run which finished it uploaded.
    pub new_records: u64,
    /// Their stored size in bytes.
    pub new_bytes: u64,
}

#[derive(Debug)]
pub(super) struct Manifest {
    pub summary: Summary,
    /// Sorted by name.
    pub entries: Vec<Entry>,
    /// The colors that were left out because no replica served them.
    pub omitted: Vec<String>,
    pub lost: Losses,
}

#[derive(Serialize, Deserialize)]
struct Header {
    #[serde(flatten)]
    summary: Summary,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    omitted: Vec<String>,
    #[serde(default)]
    lost: Losses,
}

/// A color in a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Entry {
    pub name: String,
    pub owner: String,
    pub width: u32,
    /// Empty in backups of earlier releases.
    #[serde(default)]
    pub shards: Vec<ShardId>,
    pub retention: Retention,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Records below this number are final, so later backups can reuse them. No chunk spans this number.
    #[serde(with = "raw")]
    pub settled: SeqNum,
    /// Ascending. They may contain records that the image marks as trimmed or void, and removed ones.
    pub chunks: Vec<Chunk>,
    #[serde(skip)]
    pub image: ColorImage,
    #[serde(skip)]
    pub compacted: Compacted,
    /// An upper bound on the removed records in its chunks.
    #[serde(default)]
    pub removed: u64,
    /// The numbers of the records that it lacks, because no replica had an intact copy.
    #[serde(default, skip_serializing_if = "Ranges::is_empty")]
    pub lost_records: Ranges,
}

impl Entry {
    pub fn stored_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| u64::from(chunk.len)).sum()
    }
}

/// A pack's name: the next free backup id when its run began, the run's random number, and a counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct Pack(pub u64, pub u64, pub u32);

/// Records of one color in a pack.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Chunk {
    pub pack: Pack,
    pub offset: u32,
    pub len: u32,
    pub crc: u32,
    /// 0 in backups of earlier releases.
    #[serde(default)]
    pub records: u64,
    /// The number of its last record.
    #[serde(with = "raw")]
    pub last: SeqNum,
    /// That record's checksum.
    pub last_crc: u32,
    /// `false` in formats 1 to 4, and for some chunks of format 5.
    #[serde(default)]
    pub is_compressed: bool,
}

impl Chunk {
    /// Whether its pack is among `packs`, with a sufficient length.
    pub fn is_in(&self, packs: &BTreeMap<Pack, u64>) -> bool {
        packs.get(&self.pack).is_some_and(|len| *len >= self.range().end + format::TAIL as u64)
    }

    pub fn range(&self) -> Range<u64> {
        self.offset.into()..u64::from(self.offset) + u64::from(self.len)
    }

    /// Verifies and decodes its bytes. Returns `None` if they are damaged.
    pub fn decode(&self, bytes: Bytes) -> Option<Records> {
        if crc32c(&bytes) != self.crc {
            return None;
        }
        if self.is_compressed { compressed::records(bytes) } else { format::records(bytes) }
    }

    /// Like [`Chunk::decode`], for bytes that were read from the pack at `address`.
    pub fn records(&self, address: &str, bytes: Option<Bytes>) -> Result<Records, Error> {
        let records = bytes.and_then(|bytes| self.decode(bytes));
        records.ok_or_else(|| Error::Damaged { object: address.to_owned(), why: "records do not match their checksum" })
    }
}

impl Manifest {
    /// The cluster's id is within this many bytes of the start of the object.
    pub const PREFIX_BYTES: u64 = 128;

    pub fn new(summary: Summary, entries: Vec<Entry>) -> Self {
        Self { summary, entries, omitted: Vec::new(), lost: Losses::default() }
    }

    /// The cluster that the start of an object names. No checksum is verified.
    pub fn peek_cluster(prefix: &[u8]) -> Option<ClusterId> {
        let text = String::from_utf8_lossy(prefix);
        text.split_once(r#""cluster":""#)?.1.split_once('"')?.0.parse().ok().map(ClusterId)
    }

    pub fn to_object(&self) -> Result<Vec<u8>, Error> {
        let too_large = || Error::Impossible("the manifest is too large: back up fewer colors at a time".to_owned());
        let header = Header { summary: self.summary.clone(), omitted: self.omitted.clone(), lost: self.lost.clone() };
        let json = serde_json::to_vec(&(header, &self.entries)).map_err(|_| too_large())?;
        let colors = self.entries.iter().map(|entry| entry.image.clone()).collect();
        let mut object = format::begin();
        let compacted = self.entries.iter().filter(|entry| !entry.compacted.extents.is_empty());
        let packed = PackedHoles(compacted.map(|entry| (entry.image.color, entry.compacted.clone())).collect());
        object.extend(u32::try_from(json.len()).map_err(|_| too_large())?.to_le_bytes());
        object.extend(json);
        object.extend(packed.image_prefix());
        object.extend_from_slice(&Image { colors, commits: Vec::new() }.to_bytes());
        Ok(format::seal(object))
    }

    pub fn from_body(mut body: Bytes) -> Option<Self> {
        let (header, mut entries): (Header, Vec<Entry>) = serde_json::from_slice(&format::long(&mut body)?).ok()?;
        let packed = PackedHoles::take_prefix(&mut body)?;
        let images = Image::from_bytes(body).ok().filter(|image| image.colors.len() == entries.len())?.colors;
        for (entry, image) in entries.iter_mut().zip(images) {
            entry.compacted = packed.0.get(&image.color).cloned().unwrap_or_default();
            entry.image = image;
        }
        Some(Self { summary: header.summary, entries, omitted: header.omitted, lost: header.lost })
    }

    pub fn details(&self) -> Taken {
        let lost_records = self.entries.iter().flat_map(LostRecords::of).collect();
        Taken { summary: self.summary.clone(), omitted: self.omitted.clone(), lost_records }
    }

    /// Its chunks, grouped by pack.
    pub fn packs(&self) -> BTreeMap<Pack, Vec<Chunk>> {
        let mut packs = BTreeMap::<_, Vec<_>>::new();
        for chunk in self.entries.iter().flat_map(|entry| &entry.chunks) {
            packs.entry(chunk.pack).or_default().push(*chunk);
        }
        packs
    }
}

mod raw {
    use super::{Deserialize, SeqNum};

    pub fn serialize<S: serde::Serializer>(number: &SeqNum, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(number.to_raw())
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>>(from: D) -> Result<SeqNum, D::Error> {
        u64::deserialize(from).map(SeqNum::from_raw)
    }
}
