//! The bounds (I12) and defaults of clients, nodes and stores.
//!
//! They are not all here: a bound that one module enforces on its own is defined there, as those of the encoding are in
//! [`crate::wire`].

/// The most bytes of a record's payload and headers together: 1 MiB.
pub const MAX_RECORD_BYTES: usize = 1 << 20;
/// The most records under one token.
pub const MAX_RECORDS_PER_TOKEN: usize = 4096;
/// The most bytes of records, headers and tags included, under one token: 4 MiB.
pub const MAX_TOKEN_BYTES: usize = 4 << 20;
/// The most tags of a record.
pub const MAX_TAGS: usize = 64;
/// The most tags of a record that every release can read.
pub const BASE_TAGS: usize = 8;
/// The longest tag, in bytes.
pub const MAX_TAG_BYTES: usize = 64;
/// The most tags that a shard keeps the last number of.
pub const MAX_TAG_TAILS: usize = 1 << 20;
/// The most conditions of one append.
pub const MAX_CONDITIONS: usize = 32;
/// The most ranges of void appends that a shard tracks. Adjacent ones count as one range.
pub const MAX_HOLES: usize = 1 << 20;
/// The most decisions on appends to several colors that a shard keeps.
pub const MAX_DECISIONS: usize = 1 << 16;
/// The largest auxiliary value of a record, in bytes.
pub const MAX_AUX_BYTES: usize = 4096;
/// The highest number that can have an auxiliary value. No record has one above it.
pub const MAX_AUX_NUMBER: crate::SeqNum = crate::SeqNum::from_raw(u64::MAX - 256);
/// The largest administrative operation, in bytes of JSON: 64 KiB.
pub const MAX_OPERATION_BYTES: usize = 64 << 10;
/// The default size of a process's cache of auxiliary data: 8 MiB.
pub const AUX_CACHE_BYTES: u64 = 8 << 20;
/// The longest name of a color, in bytes of UTF-8.
pub const MAX_COLOR_NAME_BYTES: usize = 256;
/// The most labels of a color.
pub const MAX_LABELS: usize = 32;
/// The most bytes of the names and values of a color's labels together.
pub const MAX_LABEL_BYTES: usize = 1024;
/// The most colors of a cluster.
pub const MAX_COLORS: usize = 1 << 20;
/// The most members of a view, and so the most replicas of a shard. The metadata refuses more. The sequencer's member
/// sets and the wire format support at least this many.
pub const MAX_VIEW_MEMBERS: usize = 15;
/// The most shards of a cluster of one process.
pub const MAX_LOCAL_SHARDS: u32 = 64;
/// The largest frame on the wire, header excluded: 8 MiB.
pub const MAX_FRAME_BYTES: usize = 8 << 20;
/// The token window (W): the most tokens that a session may have open at once.
pub const TOKEN_WINDOW: u64 = 4096;
/// The most sessions of a shard.
pub const MAX_SESSIONS: usize = 65_536;
/// The most bytes of records that a replica holds staged: 64 MiB.
pub const MAX_STAGED_BYTES: u64 = 64 << 20;
/// The most tokens that a replica holds staged.
pub const MAX_STAGED_TOKENS: usize = 65_536;
/// The most subscriptions of one connection.
pub const MAX_SUBSCRIPTIONS_PER_CONNECTION: usize = 256;
/// The most reads of one connection that wait for a number to settle.
pub const MAX_WAITING_READS_PER_CONNECTION: usize = 4096;
/// The most bytes queued for one client: 4 MiB. At half of that, the node stops reading its requests and stops reading
/// the store for it.
pub const MAX_OUTBOUND_BYTES: usize = 4 << 20;
/// The credit that a subscriber may hold at most, in bytes: 4 MiB.
pub const MAX_CREDIT_BYTES: u64 = 4 << 20;
/// Idle time after which the leader closes a session, in microseconds: 15 minutes.
pub const SESSION_IDLE_MICROS: u64 = 15 * 60 * 1_000_000;
/// Idle time after which the leader closes a session of a shard that has many, in microseconds: 1 minute.
pub const SESSION_SPARE_MICROS: u64 = 60 * 1_000_000;
/// How long the leader waits for the last members to report a token before it tells them to pull it, in microseconds:
/// 50 ms.
pub const COMPLETION_DELAY_MICROS: u64 = 50_000;
/// The default bytes of one segment of a replica's log: 16 MiB.
pub const SEGMENT_BYTES: u64 = 16 << 20;
/// Bytes of a replica's area before its segments.
pub const AREA_HEAD_BYTES: u64 = 8192;
/// The fewest segments of a usable area: the active one, a reserve for log entries when appends no longer fit, and one
/// for the next opening.
pub const MIN_AREA_SEGMENTS: u64 = 3;
/// The default limit of a replica's area: 4 GiB.
pub const AREA_LIMIT_BYTES: u64 = 4 << 30;
/// The default size of a replica's record cache: 32 MiB.
pub const CACHE_BYTES: u64 = 32 << 20;
/// The default size of a replica's cache of SSD file indexes: 32 MiB.
pub const INDEX_CACHE_BYTES: u64 = 32 << 20;
/// The default scrub rate of each replica, in MiB a second.
pub const SCRUB_MIB_S: u32 = 8;
/// The default port of `flexlog up`.
pub const DEFAULT_PORT: u16 = 7480;
/// The default time after which a member that owes an answer and makes no progress is dropped from the view, in
/// microseconds.
pub const REPLICA_TIMEOUT_MICROS: u64 = 1_000_000;
/// The time after which the leader abandons a silent learner, in microseconds.
pub const LEARNER_TIMEOUT_MICROS: u64 = 5_000_000;
/// The initial backoff before a dropped or abandoned replica is added again, in microseconds. It doubles each time.
pub const ADD_PAUSE_MICROS: u64 = 100_000;
/// The longest such backoff, in microseconds.
pub const MAX_ADD_PAUSE_MICROS: u64 = 30_000_000;
