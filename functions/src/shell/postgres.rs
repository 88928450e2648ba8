//! The store in a PostgreSQL database.
//!
//! Each call is one statement or one transaction. `put` holds the row with the floor for share, `advance` for update: so the
//! floor stands still while a cell is put. Keys are bytes, as text in Postgres has no NUL and sorts by the database's locale.

use std::error::Error;
use std::fmt::Write;
use std::io;
use std::time::Duration;

use async_trait::async_trait;
use deadpool_postgres::{
    Client, ClientWrapper, Hook, HookError, Manager, ManagerConfig, Object, Pool, PoolError, RecyclingMethod,
};
use flexlog_protocol::SeqNum;
use tokio_postgres::config::{Config, Host as Server, TargetSessionAttrs};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{NoTls, Row};

use super::ordered::{self, damaged};
use super::{host, other_format};
use crate::core::{Cell, Store, StoreError};

const FORMAT: i32 = 1;
/// Connections of one worker.
const CONNECTIONS: usize = 8;
/// After this time a call has failed: its server may be gone without a word.
const PATIENCE: Duration = Duration::from_secs(30);
const LATE: &str = "no answer in time: is the server overloaded, or cut off?";
/// Cells in one statement; each may have 1 MiB.
const BATCH: usize = 128;

/// An index takes keys of 2,700 bytes, and ours may be longer: the index has how a key begins, and a hash of all of it.
const MAKE: &str = r#"
    SELECT pg_advisory_xact_lock(7814998001);
    CREATE TABLE IF NOT EXISTS flexlog_applications (
        application text PRIMARY KEY, format integer NOT NULL, floor text COLLATE "C" NOT NULL
    );
    CREATE TABLE IF NOT EXISTS flexlog_cells (
        application text NOT NULL, name bytea NOT NULL, key bytea NOT NULL,
        value bytea, version text COLLATE "C" NOT NULL, expires bigint NOT NULL
    );
    CREATE UNIQUE INDEX IF NOT EXISTS flexlog_cells_key
        ON flexlog_cells (application, sha256(name), substring(key FROM 1 FOR 1000), sha256(key));
    CREATE INDEX IF NOT EXISTS flexlog_cells_deleted ON flexlog_cells (application, version) WHERE value IS NULL;
    CREATE INDEX IF NOT EXISTS flexlog_cells_expiring ON flexlog_cells (application, expires) WHERE expires > 0;
"#;

const GET: &str = "
    SELECT floor, cell.key, value, version, expires FROM flexlog_applications AS at
    LEFT JOIN flexlog_cells AS cell ON cell.application = $1 AND sha256(name) = sha256($3)
        AND substring(key FROM 1 FOR 1000) = substring($4::bytea FROM 1 FOR 1000) AND sha256(key) = sha256($4)
    WHERE at.application = $1 AND format = $2";

const LIST: &str = "
    SELECT floor, cell.key, value, version, expires FROM flexlog_applications AS at
    LEFT JOIN LATERAL (
        SELECT key, value, version, expires FROM flexlog_cells
        WHERE application = $1 AND sha256(name) = sha256($3)
            AND substring(key FROM 1 FOR 1000) >= substring($4::bytea FROM 1 FOR 1000) AND (key > $4 OR $4 = '')
        ORDER BY substring(key FROM 1 FOR 1000), key LIMIT $5
    ) AS cell ON true
    WHERE at.application = $1 AND format = $2 ORDER BY cell.key";

/// What comes after the cells that are to be inserted.
macro_rules! if_newer {
    () => {
        "ON CONFLICT (application, sha256(name), substring(key FROM 1 FOR 1000), sha256(key)) DO UPDATE
            SET value = excluded.value, version = excluded.version, expires = excluded.expires
            WHERE cell.version < excluded.version"
    };
}

const PUT: &str = concat!(
    "WITH at AS (SELECT floor FROM flexlog_applications WHERE application = $1 AND format = $2 FOR SHARE),
    done AS (
        INSERT INTO flexlog_cells AS cell (application, name, key, value, version, expires)
        SELECT $1, $3, $4, $5, $6, $7 FROM at WHERE $6 >= floor ",
    if_newer!(),
    " RETURNING 1
    ) SELECT EXISTS (SELECT FROM done) FROM at"
);

const FLOOR: &str = "SELECT floor FROM flexlog_applications WHERE application = $1 AND format = $2 FOR UPDATE";
const MOVE: &str = "UPDATE flexlog_applications SET floor = $2 WHERE application = $1";
const PUT_ALL: &str = concat!(
    "INSERT INTO flexlog_cells AS cell (application, name, key, value, version, expires)
    SELECT $1, * FROM unnest($2::bytea[], $3::bytea[], $4::bytea[], $5::text[], $6::bigint[]) ",
    if_newer!()
);
const FORGET_DELETED: &str = "DELETE FROM flexlog_cells WHERE application = $1 AND value IS NULL AND version < $2";
const FORGET_EXPIRED: &str =
    "DELETE FROM flexlog_cells WHERE application = $1 AND expires > 0 AND expires <= $3 AND version < $2";

/// A store in a PostgreSQL database, for all workers of an application.
#[derive(Clone, Debug)]
pub struct Postgres {
    pool: Pool,
    application: String,
    what: String,
}

type Params<'a> = &'a [&'a (dyn ToSql + Sync)];

impl Postgres {
    /// Opens the application's cells in the database, which is named as `psql` takes it: `postgres://user:password@host/database`
    /// or `host=… dbname=…`. The first worker makes the tables. Applications with other names share them.
    ///
    /// Connections are not encrypted.
    ///
    /// # Errors
    /// The database cannot be used: the text says why, and what to do.
    pub async fn open(database: &str, application: &str) -> Result<Self, StoreError> {
        let mut config: Config = database.parse().map_err(|error| StoreError {
            store: "the store in Postgres".to_owned(),
            why: format!("{}: write postgres://user:password@host/database", chain(&error)),
        })?;
        let what = format!("the store of '{application}' in {}", place(&config));
        // Not a standby: it lags behind what was acknowledged.
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(Duration::from_secs(10));
        }
        if config.get_application_name().is_none() {
            config.application_name("flexlog-functions");
        }
        let manager = ManagerConfig { recycling_method: RecyclingMethod::Fast };
        let pool = Pool::builder(Manager::from_config(config, NoTls, manager))
            .max_size(CONNECTIONS)
            .post_create(Hook::async_fn(|client, _| Box::pin(begin(client))))
            .build()
            .map_err(|error| StoreError { store: what.clone(), why: error.to_string() })?;
        let store = Self { pool, application: application.to_owned(), what };
        let client = store.client().await?;
        let made = tokio::time::timeout(PATIENCE, store.make(&client)).await;
        let format: i32 = store.end(client, made)?;
        if format != FORMAT {
            return Err(store.failed(other_format(format, FORMAT)));
        }
        Ok(store)
    }

    /// Makes what is not there, and returns the format of what is.
    async fn make(&self, client: &Client) -> Result<i32, tokio_postgres::Error> {
        const FIND: &str = "SELECT format FROM flexlog_applications WHERE application = $1";
        let is_there = "SELECT to_regclass('flexlog_applications') IS NOT NULL";
        if !client.query_one(is_there, &[]).await?.try_get::<_, bool>(0)? {
            client.batch_execute(&format!("BEGIN; {MAKE} COMMIT")).await?;
        }
        if let Some(row) = client.query_opt(FIND, &[&self.application]).await? {
            return row.try_get(0);
        }
        let insert = "INSERT INTO flexlog_applications VALUES ($1, $2, $3) ON CONFLICT DO NOTHING";
        client.execute(insert, &[&self.application, &FORMAT, &ordered::number(SeqNum::MIN)]).await?;
        client.query_one(FIND, &[&self.application]).await?.try_get(0)
    }

    fn failed(&self, why: String) -> StoreError {
        StoreError { store: self.what.clone(), why }
    }

    fn is_gone(&self) -> StoreError {
        self.failed(format!(
            "it is not there any more in format {FORMAT}: was the database replaced? Put a backup back, and start the workers again"
        ))
    }

    async fn client(&self) -> Result<Client, StoreError> {
        match tokio::time::timeout(PATIENCE, self.pool.get()).await {
            Ok(Ok(client)) => Ok(client),
            Ok(Err(PoolError::Backend(error))) => Err(self.failed(explain(&error))),
            Ok(Err(PoolError::PostCreateHook(HookError::Backend(error)))) => Err(self.failed(explain(&error))),
            Ok(Err(PoolError::PostCreateHook(HookError::Message(why)))) => Err(self.failed(why.into_owned())),
            Ok(Err(error)) => Err(self.failed(error.to_string())),
            Err(_) => Err(self.failed(LATE.to_owned())),
        }
    }

    /// Gives the connection back, or ends it where something went wrong: the next call has another one.
    fn end<T>(
        &self,
        client: Client,
        done: Result<Result<T, tokio_postgres::Error>, tokio::time::error::Elapsed>,
    ) -> Result<T, StoreError> {
        let why = match done {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(error)) => explain(&error),
            Err(_) => LATE.to_owned(),
        };
        drop(Object::take(client));
        Err(self.failed(why))
    }

    /// One statement; its first parameters are the application and the format. Gives one row at least.
    async fn query(&self, sql: &str, more: Params<'_>) -> Result<Vec<Row>, StoreError> {
        let client = self.client().await?;
        let params: Vec<&(dyn ToSql + Sync)> =
            [&self.application as _, &FORMAT as _].into_iter().chain(more.iter().copied()).collect();
        let query = async { client.query(&client.prepare_cached(sql).await?, &params).await };
        let done = tokio::time::timeout(PATIENCE, query).await;
        let rows = self.end(client, done)?;
        if rows.is_empty() { Err(self.is_gone()) } else { Ok(rows) }
    }

    async fn try_advance(
        &self,
        client: &mut Client,
        from: SeqNum,
        to: SeqNum,
        cells: &[(String, String, Cell)],
    ) -> Result<Option<bool>, tokio_postgres::Error> {
        let to = ordered::number(to);
        let transaction = client.transaction().await?;
        let Some(row) = transaction.query_opt(FLOOR, &[&self.application, &FORMAT]).await? else { return Ok(None) };
        if row.try_get::<_, &str>(0)? != ordered::number(from) {
            return Ok(Some(false));
        }
        transaction.execute(MOVE, &[&self.application, &to]).await?;
        let put_all = transaction.prepare_cached(PUT_ALL).await?;
        for cells in cells.chunks(BATCH) {
            let names: Vec<&[u8]> = cells.iter().map(|(table, _, _)| table.as_bytes()).collect();
            let keys: Vec<&[u8]> = cells.iter().map(|(_, key, _)| key.as_bytes()).collect();
            let values: Vec<Option<&[u8]>> =
                cells.iter().map(|(_, _, cell)| cell.value.as_deref().map(str::as_bytes)).collect();
            let versions: Vec<String> = cells.iter().map(|(_, _, cell)| ordered::version(cell.version)).collect();
            let expires: Vec<i64> = cells.iter().map(|(_, _, cell)| time(cell.expires)).collect();
            transaction.execute(&put_all, &[&self.application, &names, &keys, &values, &versions, &expires]).await?;
        }
        transaction.execute(FORGET_DELETED, &[&self.application, &to]).await?;
        transaction.execute(FORGET_EXPIRED, &[&self.application, &to, &time(host::now())]).await?;
        transaction.commit().await?;
        Ok(Some(true))
    }
}

/// The cells of rows as GET and LIST have them, and the floor. There is one row at least.
fn read(rows: &[Row]) -> Result<(Vec<(String, Cell)>, SeqNum), String> {
    let bad_column = |error: tokio_postgres::Error| damaged(chain(&error));
    let text = |bytes| String::from_utf8(bytes).map_err(damaged);
    let floor = ordered::read_number(rows[0].try_get(0).map_err(bad_column)?)?;
    let mut cells = Vec::with_capacity(rows.len());
    for row in rows {
        // Where there is no cell, there is still the floor.
        let Some(key) = row.try_get(1).map_err(bad_column)? else { break };
        let value: Option<Vec<u8>> = row.try_get(2).map_err(bad_column)?;
        let version = ordered::read_version(row.try_get(3).map_err(bad_column)?)?;
        let expires = row.try_get::<_, i64>(4).map_err(bad_column)?.cast_unsigned();
        cells.push((text(key)?, Cell { value: value.map(text).transpose()?, version, expires }));
    }
    Ok((cells, floor))
}

/// A time as the database has it; what is further away than its times go is never.
fn time(milliseconds: u64) -> i64 {
    i64::try_from(milliseconds).unwrap_or(i64::MAX)
}

/// Makes sure that what is acknowledged to this connection is durable, and that a statement sees what is committed.
async fn begin(client: &ClientWrapper) -> Result<(), HookError> {
    let settings = "SET default_transaction_isolation = 'read committed';
        SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'";
    client.batch_execute(settings).await.map_err(HookError::Backend)?;
    let fsync = client.query_one("SELECT current_setting('fsync')", &[]).await;
    let fsync: String = fsync.and_then(|row| row.try_get(0)).map_err(HookError::Backend)?;
    if fsync != "on" {
        return Err(HookError::message(format!(
            "the server's setting fsync is {fsync}: it would lose what it acknowledged. Set fsync = on in postgresql.conf, and \
             start it again"
        )));
    }
    Ok(())
}

/// Where the database is, without the password.
fn place(config: &Config) -> String {
    let mut place = "Postgres at ".to_owned();
    for (n, host) in config.get_hosts().iter().enumerate() {
        let comma = if n == 0 { "" } else { "," };
        let port = config.get_ports().get(n).or(config.get_ports().first()).unwrap_or(&5432);
        // Writing to text does not fail.
        _ = match host {
            Server::Tcp(name) => write!(place, "{comma}{name}:{port}"),
            Server::Unix(folder) => write!(place, "{comma}{}:{port}", folder.display()),
        };
    }
    if let Some(database) = config.get_dbname() {
        _ = write!(place, "/{database}");
    }
    place
}

/// An error and what caused it.
fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        // Some say their cause themselves.
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            _ = write!(text, ": {cause_text}");
        }
        next = cause.source();
    }
    text
}

/// What the database says, and what to do.
fn explain(error: &tokio_postgres::Error) -> String {
    let next = match error.code() {
        Some(code) if *code == SqlState::INSUFFICIENT_PRIVILEGE => {
            "let its user make tables in that schema: GRANT CREATE, USAGE ON SCHEMA public TO …"
        }
        Some(code) if *code == SqlState::INVALID_CATALOG_NAME => "make it with createdb",
        Some(code) if *code == SqlState::DISK_FULL => "make room on the server's disk",
        None if error.is_closed() || error.source().is_some_and(|cause| cause.is::<io::Error>()) => {
            "is the server running, and does it listen there?"
        }
        _ => return chain(error),
    };
    format!("{}: {next}", chain(error))
}

#[async_trait]
impl Store for Postgres {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        let rows = self.query(GET, &[&table.as_bytes(), &key.as_bytes()]).await?;
        let (cells, floor) = read(&rows).map_err(|why| self.failed(why))?;
        Ok((cells.into_iter().next().map(|(_, cell)| cell), floor))
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let rows = self.query(LIST, &[&table.as_bytes(), &after.as_bytes(), &limit]).await?;
        read(&rows).map_err(|why| self.failed(why))
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        let (value, version) = (cell.value.as_deref().map(str::as_bytes), ordered::version(cell.version));
        let more: Params<'_> = &[&table.as_bytes(), &key.as_bytes(), &value, &version, &time(cell.expires)];
        let rows = self.query(PUT, more).await?;
        let is_done = rows.first().map_or(Ok(false), |row| row.try_get(0));
        is_done.map_err(|error| self.failed(explain(&error)))
    }

    async fn advance(
        &self,
        from: SeqNum,
        to: SeqNum,
        mut cells: Vec<(String, String, Cell)>,
    ) -> Result<bool, StoreError> {
        // One statement puts a cell once: the newest of each.
        cells.sort_by(|(a, b, one), (c, d, other)| (a, b, other.version).cmp(&(c, d, one.version)));
        cells.dedup_by(|(a, b, _), (c, d, _)| a == c && b == d);
        let mut client = self.client().await?;
        // Each statement may take its time.
        let patience = PATIENCE.saturating_mul(1 + u32::try_from(cells.len() / BATCH).unwrap_or(u32::MAX));
        let done = tokio::time::timeout(patience, self.try_advance(&mut client, from, to, &cells)).await;
        self.end(client, done)?.ok_or_else(|| self.is_gone())
    }
}
