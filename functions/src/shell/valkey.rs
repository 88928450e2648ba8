//! The store in a Valkey or Redis server.
//!
//! Each call is one script, which the server runs as one step. Four keys have all of an application, and a cluster keeps them
//! together: a hash with the format and the floor, a hash of the cells, their order, and which of them may go once the floor has
//! passed them. Scripts compare text, as their numbers are too small for ours.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use flexlog_protocol::SeqNum;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, FromRedisValue, RedisError, Script, ScriptInvocation};
use tokio::sync::Mutex;

use super::ordered::{self, damaged};
use super::{host, other_format};
use crate::core::{Cell, Store, StoreError};

const FORMAT: u32 = 1;
/// After this time a call has failed: its server may be gone without a word.
const PATIENCE: Duration = Duration::from_secs(30);
/// What the server must be set to, so that it keeps what it acknowledged.
const SETTINGS: [(&str, &str); 4] = [
    ("appendonly", "yes"),
    ("appendfsync", "always"),
    ("no-appendfsync-on-rewrite", "no"),
    ("maxmemory-policy", "noeviction"),
];

/// Makes the application's keys where there are none, and returns their format.
const OPEN: &str = "
    if redis.call('EXISTS', KEYS[1]) == 0 then
        redis.call('HSET', KEYS[1], 'format', ARGV[1], 'floor', ARGV[2])
    end
    return redis.call('HGET', KEYS[1], 'format')";

/// A cell is its version, its expiry, `=` or `-` for deleted, and the value.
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

const ADVANCE: &str = r"
    local from, to, now = ARGV[2], ARGV[3], ARGV[4]
    if floor ~= from then return {0} end
    redis.call('HSET', about, 'floor', to)
    for n = 5, #ARGV, 2 do put_newer(ARGV[n], ARGV[n + 1]) end
    local function forget(first, last)
        for _, gone in ipairs(redis.call('ZRANGEBYLEX', leftovers, first, last, 'LIMIT', 0, 10000)) do
            if string.sub(gone, 21, 41) < to then
                local field = string.sub(gone, 53)
                redis.call('HDEL', cells, field)
                redis.call('ZREM', order, field)
                redis.call('ZREM', leftovers, gone)
            end
        end
    end
    forget('[' .. never, '(' .. never .. to)
    forget('(' .. never .. '\255', '(' .. now)
    return {1}";

struct Scripts {
    open: Script,
    get: Script,
    list: Script,
    put: Script,
    advance: Script,
}

static SCRIPTS: LazyLock<Scripts> = LazyLock::new(|| {
    let script = |code: &str| Script::new(&format!("{COMMON}{code}"));
    Scripts {
        open: Script::new(OPEN),
        get: script(GET),
        list: script(LIST),
        put: script(PUT),
        advance: script(ADVANCE),
    }
});

/// A store in a Valkey or Redis server, for all workers of an application. All of it is in the server's memory.
///
/// The server must be set to `appendonly yes` and `appendfsync always`. A replica that takes its place may lack what was
/// acknowledged last.
#[derive(Clone, Debug)]
pub struct Valkey {
    client: Client,
    connection: Arc<Mutex<Option<MultiplexedConnection>>>,
    keys: [String; 4],
    what: String,
}

impl Valkey {
    /// Opens the application's cells in the server: `redis://user:password@host:port/database`, or `redis+unix:///path`.
    /// Applications with other names may share it.
    ///
    /// Connections are not encrypted.
    ///
    /// # Errors
    /// The server cannot be used, or could lose what it acknowledged: the text says why, and what to do.
    pub async fn open(server: &str, application: &str) -> Result<Self, StoreError> {
        let client = Client::open(server).map_err(|error| StoreError {
            store: "the store in Valkey".to_owned(),
            why: format!("{error}: write redis://user:password@host:port"),
        })?;
        let what = format!("the store of '{application}' in Valkey at {}", client.get_connection_info().addr());
        let keys = ["about", "cells", "order", "leftovers"].map(|key| format!("{{flexlog:{application}}}:{key}"));
        let store = Self { client, connection: Arc::default(), keys, what };
        let format: String = store.run(store.call(&SCRIPTS.open).arg(ordered::number(SeqNum::MIN))).await?;
        if format != FORMAT.to_string() {
            return Err(store.failed(other_format(format, FORMAT)));
        }
        Ok(store)
    }

    fn failed(&self, why: String) -> StoreError {
        StoreError { store: self.what.clone(), why }
    }

    /// The connection that all calls share. A new one looks at the server's settings: it may have started with others.
    async fn connect(&self) -> Result<MultiplexedConnection, StoreError> {
        let mut slot = self.connection.lock().await;
        if let Some(connection) = &*slot {
            return Ok(connection.clone());
        }
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(Duration::from_secs(10)))
            .set_response_timeout(Some(PATIENCE));
        let connection = self.client.get_multiplexed_async_connection_with_config(&config).await;
        let mut connection = connection.map_err(|error| self.failed(explain(&error)))?;
        for (name, wanted) in SETTINGS {
            let asked = redis::cmd("CONFIG").arg("GET").arg(name).query_async(&mut connection).await;
            let found: Vec<String> = asked.map_err(|error| {
                let next = "let its user ask for it: ACL SETUSER … +config|get";
                self.failed(format!("it does not say how its setting {name} is ({error}): {next}"))
            })?;
            let found = found.get(1).map_or("not there", String::as_str);
            if found != wanted {
                return Err(self.failed(format!(
                    "the server's setting {name} is {found}: it would lose what it acknowledged. Set '{name} {wanted}' in its \
                     configuration file, and start it again"
                )));
            }
        }
        *slot = Some(connection.clone());
        Ok(connection)
    }

    async fn run<T: FromRedisValue>(&self, script: &ScriptInvocation<'_>) -> Result<T, StoreError> {
        let mut connection = self.connect().await?;
        match script.invoke_async(&mut connection).await {
            Ok(done) => Ok(done),
            Err(error) => {
                // The next call has another connection.
                *self.connection.lock().await = None;
                Err(self.failed(explain(&error)))
            }
        }
    }

    /// Begins a call: its first argument is the format.
    fn call<'a>(&self, script: &'a Script) -> ScriptInvocation<'a> {
        let mut call = script.prepare_invoke();
        call.key(&self.keys).arg(FORMAT);
        call
    }

    /// Runs a call that answers with a list, which is empty where the application is gone.
    async fn ask<T: FromRedisValue>(&self, script: &ScriptInvocation<'_>) -> Result<(T, Vec<T>), StoreError> {
        let mut answer = self.run::<Vec<T>>(script).await?.into_iter();
        let Some(first) = answer.next() else {
            return Err(self.failed(format!(
                "it is not there any more in format {FORMAT}: was the server replaced or emptied? Put a backup back, and start the \
                 workers again"
            )));
        };
        Ok((first, answer.collect()))
    }

    /// What a read has found, and the floor that came with it.
    fn with_floor<T>(&self, found: Result<T, String>, floor: &[u8]) -> Result<(T, SeqNum), StoreError> {
        found.and_then(|found| Ok((found, ordered::read_number(text(floor)?)?))).map_err(|why| self.failed(why))
    }
}

/// What all keys of a table begin with, and no other's.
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
    let (version, (expires, value)) = parts.ok_or_else(|| damaged("a cell is cut off"))?;
    let value = value.strip_prefix('=').map(str::to_owned);
    Ok(Cell { value, version: ordered::read_version(version)?, expires: expires.parse().map_err(damaged)? })
}

/// What the server or the connection says, and what to do.
fn explain(error: &RedisError) -> String {
    let next = match error.code() {
        Some("OOM") => "raise its maxmemory",
        Some("READONLY") => "that is a replica: name its primary",
        Some("NOAUTH" | "WRONGPASS" | "NOPERM") => {
            "name a user who may run scripts and all commands on keys '{flexlog:*'"
        }
        _ if error.is_timeout() => "is it overloaded, or cut off?",
        _ if error.is_io_error() => "is the server running, and does it listen there?",
        _ => return error.to_string(),
    };
    format!("{error}: {next}")
}

#[async_trait]
impl Store for Valkey {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        let (floor, cells) = self.ask::<Option<Vec<u8>>>(self.call(&SCRIPTS.get).arg(field(table, key))).await?;
        let cell = cells.into_iter().flatten().next().map(|bytes| decode(&bytes)).transpose();
        self.with_floor(cell, &floor.unwrap_or_default())
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let from = if after.is_empty() { '[' } else { '(' };
        let mut call = self.call(&SCRIPTS.list);
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        call.arg(prefix(table)).arg(format!("{from}{}", field(table, after))).arg(limit);
        let (floor, found) = self.ask::<Vec<u8>>(&call).await?;
        let (entries, _) = found.as_chunks();
        let cells = entries.iter().map(|[key, cell]| Ok((text(key)?.to_owned(), decode(cell)?)));
        self.with_floor(cells.collect(), &floor)
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        let mut call = self.call(&SCRIPTS.put);
        let (is_done, _) = self.ask(call.arg(field(table, key)).arg(encode(&cell))).await?;
        Ok(is_done)
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        let mut call = self.call(&SCRIPTS.advance);
        call.arg(ordered::number(from)).arg(ordered::number(to)).arg(format!("{:020}", host::now()));
        for (table, key, cell) in &cells {
            call.arg(field(table, key)).arg(encode(cell));
        }
        let (is_done, _) = self.ask(&call).await?;
        Ok(is_done)
    }
}
