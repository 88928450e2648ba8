//! The state store in a Valkey or Redis server.
//!
//! Each operation is one script, which the server runs atomically. An application has four keys, in one cluster slot:
//!
//! | key | type | contents |
//! |---|---|---|
//! | `about` | hash | the format and the floor |
//! | `cells` | hash | the cells, by table and key |
//! | `order` | sorted set | the fields of `cells`, for listing |
//! | `leftovers` | sorted set | deleted and expiring cells, in the order in which they can be removed |
//!
//! Scripts compare sequence numbers as text, since Lua's numbers have only 53 bits.

mod address;
mod cluster;
mod connection;
mod durability;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use flexlog_protocol::SeqNum;
use redis::{FromRedisValue, Script, ScriptInvocation};

use self::address::Address;
use self::connection::{Connection, Failure};
use super::ordered::{self, damaged};
use super::{host, stores};
use crate::core::{Cell, Store, StoreError};

const FORMAT: u32 = 1;

/// The beginning of every script. A primary keeps its connections when it becomes a replica.
const ON_PRIMARY: &str = "
    local replication = redis.pcall('INFO', 'replication')
    if type(replication) == 'string' and string.find(replication, 'role:slave', 1, true) then
        return redis.error_reply('READONLY the operation was refused')
    end
";

/// Precedes a read: a write that changes nothing. It fails on a replica that hides `INFO`, and on a primary that has
/// lost its `min-replicas-to-write`. Before another write, it would exempt the script from `maxmemory`.
const WRITABLE: &str = "redis.call('HDEL', KEYS[1], '')";

/// Creates the application's keys if they are missing, and returns the stored format.
const OPEN: &str = "
    if redis.call('EXISTS', KEYS[1]) == 0 then
        redis.call('HSET', KEYS[1], 'format', ARGV[1], 'floor', ARGV[2])
    end
    return redis.call('HGET', KEYS[1], 'format')";

/// Shared by all other scripts. They return an empty list if the application's data is missing.
///
/// A cell is its version (32 bytes), its expiry (20), `=` or, if it is deleted, `-`, and its value. An entry of
/// `leftovers` is the expiry (zeros if the cell is deleted), the version, and the cell's field.
const COMMON: &str = "
    local about, cells, order, leftovers = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
    local never = string.rep('0', 20)
    local floor = redis.call('HGET', about, 'floor')
    if redis.call('HGET', about, 'format') ~= ARGV[1] then return {} end
    local function leftover(field, cell)
        local version, expires = string.sub(cell, 1, 32), string.sub(cell, 33, 52)
        if string.sub(cell, 53, 53) == '-' then return never .. version .. field end
        if expires ~= never then return expires .. version .. field end
    end
    local function put_newer(field, cell)
        local before = redis.call('HGET', cells, field)
        if before then
            if string.sub(before, 1, 32) >= string.sub(cell, 1, 32) then return 0 end
            local gone = leftover(field, before)
            if gone then redis.call('ZREM', leftovers, gone) end
        else
            redis.call('ZADD', order, 0, field)
        end
        redis.call('HSET', cells, field, cell)
        local later = leftover(field, cell)
        if later then redis.call('ZADD', leftovers, 0, later) end
        return 1
    end
";

const GET: &str = "return {floor, redis.call('HGET', cells, ARGV[2])}";

const LIST: &str = r"
    local found = {floor}
    local fields = redis.call('ZRANGEBYLEX', order, ARGV[3], '(' .. ARGV[2] .. '\255', 'LIMIT', 0, ARGV[4])
    for _, field in ipairs(fields) do
        found[#found + 1] = string.sub(field, #ARGV[2] + 1)
        found[#found + 1] = redis.call('HGET', cells, field)
    end
    return found";

const PUT: &str = "
    if string.sub(ARGV[3], 1, 21) < floor then return {0} end
    return {put_newer(ARGV[2], ARGV[3])}";

const ADVANCE: &str = "
    local from, to = ARGV[2], ARGV[3]
    if floor ~= from then return {0} end
    redis.call('HSET', about, 'floor', to)
    for n = 4, #ARGV, 2 do put_newer(ARGV[n], ARGV[n + 1]) end
    return {1}";

/// Separate from `ADVANCE`, since a server at its `maxmemory` still runs a script that only deletes.
const REMOVE_OBSOLETE: &str = r"
    local now, limit = ARGV[2], ARGV[3]
    local function remove(first, last)
        for _, entry in ipairs(redis.call('ZRANGEBYLEX', leftovers, first, last, 'LIMIT', 0, limit)) do
            if string.sub(entry, 21, 41) < floor then
                local field = string.sub(entry, 53)
                redis.call('HDEL', cells, field)
                redis.call('ZREM', order, field)
                redis.call('ZREM', leftovers, entry)
            end
        end
    end
    remove('[' .. never, '(' .. never .. floor)
    remove('(' .. never .. '\255', '(' .. now)
    return {1}";

struct Scripts {
    open: Script,
    get: Script,
    list: Script,
    put: Script,
    advance: Script,
    remove_obsolete: Script,
}

static SCRIPTS: LazyLock<Scripts> = LazyLock::new(|| {
    let script = |code: &str| Script::new(&format!("{ON_PRIMARY}{COMMON}{code}"));
    let read = |code: &str| Script::new(&format!("{ON_PRIMARY}{WRITABLE}{COMMON}{code}"));
    Scripts {
        open: Script::new(&format!("{ON_PRIMARY}{OPEN}")),
        get: read(GET),
        list: read(LIST),
        put: script(PUT),
        advance: script(ADVANCE),
        remove_obsolete: script(REMOVE_OBSOLETE),
    }
});

/// A state store in a Valkey or Redis server, shared by all workers of an application. It must fit into the server's
/// memory.
///
/// The server needs `appendonly yes` and `appendfsync always`. After a failover, the replica may lack the last
/// acknowledged writes.
#[derive(Clone, Debug)]
pub struct Valkey {
    connection: Arc<Connection>,
    keys: [String; 4],
    /// How errors name this store.
    name: String,
}

impl Valkey {
    /// Opens an application's store. `server` is `redis://user:password@host:port/database`, `rediss://…` for TLS, or
    /// `redis+unix:///path`; `valkey` may stand for `redis`. Several applications can share a server. For a cluster,
    /// name one or more of its nodes, as `host:port,host:port`. Sentinel is not supported.
    ///
    /// The URL's parameters `sslrootcert`, `sslcert` and `sslkey` name PEM files for TLS. `request_timeout` is in
    /// seconds, with a default of 10. `persistence=external` declares that the service persists writes without an
    /// append-only file.
    ///
    /// # Errors
    /// The URL is invalid, or the server is unreachable, refuses the user, has data in a newer format, or is known to
    /// lose acknowledged writes. Settings that the server hides only cause a warning.
    pub async fn open(server: &str, application: &str) -> Result<Self, StoreError> {
        Self::new(server, application)?.opened().await
    }

    /// As [`Valkey::open`], but waits while the server is unreachable or loading its data.
    ///
    /// # Errors
    /// The address is invalid, or the server refuses the client or has unsafe settings.
    pub async fn open_when_up(server: &str, application: &str) -> Result<Self, StoreError> {
        let store = Self::new(server, application)?;
        let outage = || async { store.initialize().await.err().filter(Failure::is_outage).map(|why| why.to_string()) };
        stores::wait_for_server(&store.connection.address().location, outage).await;
        store.opened().await
    }

    /// Connects at the first operation.
    fn new(server: &str, application: &str) -> Result<Self, StoreError> {
        let address =
            Address::parse(server).map_err(|why| StoreError { store: "the store in Valkey".to_owned(), why })?;
        let name = format!("the store of '{application}' in Valkey at {}", address.location);
        let keys = ["about", "cells", "order", "leftovers"].map(|key| format!("{{flexlog:{application}}}:{key}"));
        Ok(Self { connection: Arc::new(Connection::new(address)), keys, name })
    }

    async fn opened(self) -> Result<Self, StoreError> {
        let format = self.initialize().await.map_err(|failure| self.error(failure))?;
        if format != FORMAT.to_string() {
            return Err(self.error(stores::other_format(format, FORMAT)));
        }
        Ok(self)
    }

    /// Runs `OPEN`, through the first node of the URL that is up.
    async fn initialize(&self) -> Result<String, Failure> {
        let mut open = self.invocation(&SCRIPTS.open);
        open.arg(ordered::number(SeqNum::MIN));
        for _ in 1..self.connection.address().nodes.len() {
            match self.connection.run(&open, Duration::ZERO).await {
                Err(failure) if failure.is_outage() => tracing::debug!(%failure, "trying the next Valkey node"),
                result => return result,
            }
        }
        self.connection.run(&open, Duration::ZERO).await
    }

    fn error(&self, why: impl ToString) -> StoreError {
        StoreError { store: self.name.clone(), why: why.to_string() }
    }

    /// An invocation with the application's keys, and the format as its first argument.
    fn invocation<'a>(&self, script: &'a Script) -> ScriptInvocation<'a> {
        let mut invocation = script.prepare_invoke();
        invocation.key(&self.keys).arg(FORMAT);
        invocation
    }

    /// Runs a script that has `COMMON`, and returns the first element of its result and the rest.
    async fn run<T: FromRedisValue>(
        &self,
        script: &ScriptInvocation<'_>,
        extra_time: Duration,
    ) -> Result<(T, Vec<T>), Failure> {
        let mut result = self.connection.run::<Vec<T>>(script, extra_time).await?.into_iter();
        let first = result.next().ok_or_else(|| Failure::Other(stores::data_is_missing(FORMAT)))?;
        Ok((first, result.collect()))
    }

    /// Pairs the result of a read with the floor that came with it.
    fn with_floor<T>(&self, found: Result<T, String>, floor: &[u8]) -> Result<(T, SeqNum), StoreError> {
        found.and_then(|found| Ok((found, ordered::read_number(text(floor)?)?))).map_err(|why| self.error(why))
    }

    /// A failure only delays the removal until the next advance.
    async fn remove_obsolete(&self, written: usize) {
        let mut remove = self.invocation(&SCRIPTS.remove_obsolete);
        remove.arg(format!("{:020}", host::now())).arg(stores::removal_limit(written));
        if let Err(failure) = self.run::<bool>(&remove, Duration::ZERO).await {
            tracing::warn!(error = %self.error(failure), "cannot remove expired cells; retrying at the next advance");
        }
    }
}

/// The beginning of a table's fields. The length keeps it from being a prefix of another table's.
fn prefix(table: &str) -> String {
    format!("{}:{table}:", table.len())
}

fn field(table: &str, key: &str) -> String {
    prefix(table) + key
}

fn encode(cell: &Cell) -> String {
    let value = cell.value.as_ref().map_or(("-", ""), |value| ("=", value));
    format!("{}{:020}{}{}", ordered::version(cell.version), cell.expires, value.0, value.1)
}

fn text(bytes: &[u8]) -> Result<&str, String> {
    str::from_utf8(bytes).map_err(damaged)
}

fn decode(bytes: &[u8]) -> Result<Cell, String> {
    let parts =
        text(bytes)?.split_at_checked(32).and_then(|(version, rest)| Some((version, rest.split_at_checked(20)?)));
    let (version, (expires, value)) = parts.ok_or_else(|| damaged("a cell is truncated"))?;
    let value = value.strip_prefix('=').map(str::to_owned);
    Ok(Cell { value, version: ordered::read_version(version)?, expires: expires.parse().map_err(damaged)? })
}

#[async_trait]
impl Store for Valkey {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        let mut get = self.invocation(&SCRIPTS.get);
        let found = self.run::<Option<Vec<u8>>>(get.arg(field(table, key)), Duration::ZERO).await;
        let (floor, cells) = found.map_err(|failure| self.error(failure))?;
        let cell = cells.into_iter().flatten().next().map(|bytes| decode(&bytes)).transpose();
        self.with_floor(cell, &floor.unwrap_or_default())
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let bound = if after.is_empty() { '[' } else { '(' };
        let mut list = self.invocation(&SCRIPTS.list);
        list.arg(prefix(table)).arg(format!("{bound}{}", field(table, after)));
        list.arg(i64::try_from(limit).unwrap_or(i64::MAX));
        let found = self.run::<Vec<u8>>(&list, stores::list_time(limit)).await;
        let (floor, found) = found.map_err(|failure| self.error(failure))?;
        let (entries, _) = found.as_chunks();
        let cells = entries.iter().map(|[key, cell]| Ok((text(key)?.to_owned(), decode(cell)?)));
        self.with_floor(cells.collect(), &floor)
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        let mut put = self.invocation(&SCRIPTS.put);
        let written = self.run(put.arg(field(table, key)).arg(encode(&cell)), Duration::ZERO).await;
        written.map(|(is_written, _)| is_written).map_err(|failure| self.error(failure))
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        let mut advance = self.invocation(&SCRIPTS.advance);
        advance.arg(ordered::number(from)).arg(ordered::number(to));
        for (table, key, cell) in &cells {
            advance.arg(field(table, key)).arg(encode(cell));
        }
        let moved = self.run(&advance, stores::advance_time(&cells)).await.map(|(has_moved, _)| has_moved);
        if moved.as_ref().map_or_else(Failure::is_out_of_memory, |has_moved| *has_moved) {
            self.remove_obsolete(cells.len()).await;
        }
        moved.map_err(|failure| self.error(failure))
    }
}
