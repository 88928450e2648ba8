//! The state store in a PostgreSQL database.
//!
//! Each operation is one statement. `put` locks the application's row, which holds the floor, for share, and `advance`
//! locks it for update, so the floor cannot move during a `put`. Both take an advisory lock in the same mode first: its
//! queue is fair, whereas overlapping share locks on a row can starve an update indefinitely.
//!
//! Names and keys are `bytea`, since `text` cannot hold NUL and sorts by the database's locale.

mod address;
mod pool;
mod tls;

use std::time::Duration;

use async_trait::async_trait;
use flexlog_protocol::SeqNum;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use self::address::Address;
use self::pool::{Parameter, Pool};
use super::ordered::{self, damaged};
use super::{host, stores};
use crate::core::{Cell, Store, StoreError};

const FORMAT: i32 = 1;

/// An index entry is limited to 2,700 bytes and keys may be longer, so the index holds a key's prefix and its hash.
/// The lock serializes workers that start together.
const CREATE_TABLES: &str = r#"DO $$ BEGIN
    IF to_regclass('flexlog_applications') IS NOT NULL THEN RETURN; END IF;
    PERFORM pg_advisory_xact_lock(7814998001);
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
END $$"#;

// In the statements below, $1 is the application and $2 the format.

const FIND_FORMAT: &str = "SELECT format FROM flexlog_applications WHERE application = $1";
const REGISTER: &str = "INSERT INTO flexlog_applications VALUES ($1, $2, $3) ON CONFLICT DO NOTHING";

const GET: &str = "
    SELECT floor, cell.key, value, version, expires FROM flexlog_applications AS app
    LEFT JOIN flexlog_cells AS cell ON cell.application = $1 AND sha256(name) = sha256($3)
        AND substring(key FROM 1 FOR 1000) = substring($4 FROM 1 FOR 1000) AND sha256(key) = sha256($4)
    WHERE app.application = $1 AND format = $2";

const LIST: &str = "
    SELECT floor, cell.key, value, version, expires FROM flexlog_applications AS app
    LEFT JOIN LATERAL (
        SELECT key, value, version, expires FROM flexlog_cells
        WHERE application = $1 AND sha256(name) = sha256($3)
            AND substring(key FROM 1 FOR 1000) >= substring($4 FROM 1 FOR 1000) AND (key > $4 OR $4 = '')
        ORDER BY substring(key FROM 1 FOR 1000), key LIMIT $5
    ) AS cell ON true
    WHERE app.application = $1 AND format = $2 ORDER BY cell.key";

/// The end of an `INSERT` that replaces only older cells.
macro_rules! if_newer {
    () => {
        "ON CONFLICT (application, sha256(name), substring(key FROM 1 FOR 1000), sha256(key)) DO UPDATE
            SET value = excluded.value, version = excluded.version, expires = excluded.expires
            WHERE cell.version < excluded.version"
    };
}

const PUT: &str = concat!(
    "WITH turn AS (SELECT pg_advisory_xact_lock_shared($3)),
    app AS (
        SELECT floor FROM turn, flexlog_applications WHERE application = $1 AND format = $2
        FOR SHARE OF flexlog_applications
    ),
    written AS (
        INSERT INTO flexlog_cells AS cell (application, name, key, value, version, expires)
        SELECT $1, $4, $5, $6, $7, $8 FROM app WHERE $7 >= floor ",
    if_newer!(),
    " RETURNING 1
    )
    SELECT EXISTS (SELECT FROM written) FROM app"
);

const ADVANCE: &str = concat!(
    "WITH turn AS (SELECT pg_advisory_xact_lock($3)),
    moved AS (
        UPDATE flexlog_applications SET floor = $5 FROM turn WHERE application = $1 AND format = $2 AND floor = $4
        RETURNING 1
    ),
    written AS (
        INSERT INTO flexlog_cells AS cell (application, name, key, value, version, expires)
        SELECT $1, * FROM unnest($6, $7, $8, $9, $10) WHERE EXISTS (SELECT FROM moved) ",
    if_newer!(),
    ")
    SELECT EXISTS (SELECT FROM moved) FROM flexlog_applications WHERE application = $1 AND format = $2"
);

/// Needs no lock on the floor: every later `put` is at or above it, and so newer than the cells that this removes.
const REMOVE_OBSOLETE: &str = "
    WITH app AS (SELECT floor FROM flexlog_applications WHERE application = $1 AND format = $2)
    DELETE FROM flexlog_cells WHERE ctid = ANY (
        ARRAY(
            SELECT ctid FROM flexlog_cells WHERE application = $1 AND value IS NULL AND version < (TABLE app)
            ORDER BY version LIMIT $4 FOR UPDATE SKIP LOCKED
        ) || ARRAY(
            SELECT ctid FROM flexlog_cells
            WHERE application = $1 AND expires > 0 AND expires <= $3 AND version < (TABLE app)
            ORDER BY expires LIMIT $4 FOR UPDATE SKIP LOCKED
        )
    )";

/// A state store in a PostgreSQL database, shared by all workers of an application.
#[derive(Clone, Debug)]
pub struct Postgres {
    pool: Pool,
    application: String,
    /// The key of the application's advisory lock.
    lock: i64,
    /// How errors name this store.
    name: String,
}

impl Postgres {
    /// Opens an application's store. `database` has one of the forms that `psql` accepts,
    /// `postgres://user:password@host/database?sslmode=verify-full` or `host=… dbname=…`, and may name a pooler such
    /// as PgBouncer. The first worker creates the tables, which all applications in the database share.
    ///
    /// `sslmode`, `sslrootcert`, `sslcert` and `sslkey` have the same meaning as in libpq. The further parameters
    /// `pool_size` (default 8) and `request_timeout` (in seconds, default 10) limit connections and statements.
    ///
    /// # Errors
    /// The connection string is invalid, or the database is unreachable, refuses the user, has data in a newer format,
    /// or could lose acknowledged writes.
    pub async fn open(database: &str, application: &str) -> Result<Self, StoreError> {
        let address =
            Address::parse(database).map_err(|why| StoreError { store: "the store in Postgres".to_owned(), why })?;
        let name = format!("the store of '{application}' in Postgres at {}", address.location);
        let pool = Pool::new(address).map_err(|why| StoreError { store: name.clone(), why })?;
        let hash = blake3::hash(application.as_bytes());
        let lock = i64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]));
        let store = Self { pool, application: application.to_owned(), lock, name };
        let format = store.initialize().await?;
        if format != FORMAT {
            return Err(store.error(stores::other_format(format, FORMAT)));
        }
        Ok(store)
    }

    /// As [`Postgres::open`], but waits while the server is unreachable or starting.
    ///
    /// # Errors
    /// The address is invalid, or the server refuses the client or has unsafe settings.
    pub async fn open_when_up(database: &str, application: &str) -> Result<Self, StoreError> {
        if let Ok(address) = Address::parse(database) {
            let location = address.location.clone();
            if let Ok(pool) = Pool::new(address) {
                stores::wait_for_server(&location, || pool.outage()).await;
            }
        }
        Self::open(database, application).await
    }

    /// Creates the tables and the application's row if they are missing, and returns the stored format.
    async fn initialize(&self) -> Result<i32, StoreError> {
        self.pool.transact(CREATE_TABLES, &[], Duration::ZERO).await.map_err(|why| self.error(why))?;
        let mut rows = self.execute(FIND_FORMAT, &[], Duration::ZERO).await?;
        if rows.is_empty() {
            self.execute(REGISTER, &[(&ordered::number(SeqNum::MIN), Type::TEXT)], Duration::ZERO).await?;
            rows = self.execute(FIND_FORMAT, &[], Duration::ZERO).await?;
        }
        self.first_row(&rows)?.try_get(0).map_err(|error| self.error(damaged(error)))
    }

    fn error(&self, why: String) -> StoreError {
        StoreError { store: self.name.clone(), why }
    }

    /// Runs a statement, with the application and the format in front of `parameters`.
    async fn execute(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
        extra_time: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let common: [Parameter<'_>; 2] = [(&self.application, Type::TEXT), (&FORMAT, Type::INT4)];
        let parameters = [&common[..], parameters].concat();
        self.pool.transact(statement, &parameters, extra_time).await.map_err(|why| self.error(why))
    }

    /// Every query returns a row as long as the application exists.
    fn first_row<'a>(&self, rows: &'a [Row]) -> Result<&'a Row, StoreError> {
        rows.first().ok_or_else(|| self.error(stores::data_is_missing(FORMAT)))
    }

    /// Decodes the result of `PUT` or `ADVANCE`.
    fn took_effect(&self, rows: &[Row]) -> Result<bool, StoreError> {
        self.first_row(rows)?.try_get(0).map_err(|error| self.error(damaged(error)))
    }

    /// Decodes the result of `GET` or `LIST`.
    fn cells_and_floor(&self, rows: &[Row]) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let floor = self.first_row(rows)?.try_get(0).map_err(damaged).and_then(ordered::read_number);
        let cells: Result<_, _> = rows.iter().filter_map(|row| decode_cell(row).transpose()).collect();
        cells.and_then(|cells| Ok((cells, floor?))).map_err(|why| self.error(why))
    }

    /// A failure only delays the removal until the next advance.
    async fn remove_obsolete(&self, written: usize) {
        let (now, limit) = (bigint(host::now()), bigint(stores::removal_limit(written)));
        let parameters: [Parameter<'_>; 2] = [(&now, Type::INT8), (&limit, Type::INT8)];
        if let Err(error) = self.execute(REMOVE_OBSOLETE, &parameters, Duration::ZERO).await {
            tracing::warn!(%error, "cannot remove expired cells; retrying at the next advance");
        }
    }
}

/// `None` for the row that carries only the floor.
fn decode_cell(row: &Row) -> Result<Option<(String, Cell)>, String> {
    let text = |bytes| String::from_utf8(bytes).map_err(damaged);
    let Some(key) = row.try_get(1).map_err(damaged)? else { return Ok(None) };
    let value: Option<Vec<u8>> = row.try_get(2).map_err(damaged)?;
    let version = ordered::read_version(row.try_get(3).map_err(damaged)?)?;
    let expires = row.try_get::<_, i64>(4).map_err(damaged)?.cast_unsigned();
    Ok(Some((text(key)?, Cell { value: value.map(text).transpose()?, version, expires })))
}

/// Saturates: a larger time means never, and a larger limit means none.
fn bigint(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

#[async_trait]
impl Store for Postgres {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        let parameters: [Parameter<'_>; 2] = [(&table.as_bytes(), Type::BYTEA), (&key.as_bytes(), Type::BYTEA)];
        let (cells, floor) = self.cells_and_floor(&self.execute(GET, &parameters, Duration::ZERO).await?)?;
        Ok((cells.into_iter().next().map(|(_, cell)| cell), floor))
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let parameters: [Parameter<'_>; 3] =
            [(&table.as_bytes(), Type::BYTEA), (&after.as_bytes(), Type::BYTEA), (&bigint(limit), Type::INT8)];
        self.cells_and_floor(&self.execute(LIST, &parameters, stores::list_time(limit)).await?)
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        let parameters: [Parameter<'_>; 6] = [
            (&self.lock, Type::INT8),
            (&table.as_bytes(), Type::BYTEA),
            (&key.as_bytes(), Type::BYTEA),
            (&cell.value.as_deref().map(str::as_bytes), Type::BYTEA),
            (&ordered::version(cell.version), Type::TEXT),
            (&bigint(cell.expires), Type::INT8),
        ];
        self.took_effect(&self.execute(PUT, &parameters, Duration::ZERO).await?)
    }

    async fn advance(
        &self,
        from: SeqNum,
        to: SeqNum,
        mut cells: Vec<(String, String, Cell)>,
    ) -> Result<bool, StoreError> {
        // A statement can write each row only once, so keep the newest version of each cell.
        cells.sort_by(|(a, b, one), (c, d, other)| (a, b, other.version).cmp(&(c, d, one.version)));
        cells.dedup_by(|(a, b, _), (c, d, _)| a == c && b == d);
        let names: Vec<_> = cells.iter().map(|(table, _, _)| table.as_bytes()).collect();
        let keys: Vec<_> = cells.iter().map(|(_, key, _)| key.as_bytes()).collect();
        let values: Vec<_> = cells.iter().map(|(_, _, cell)| cell.value.as_deref().map(str::as_bytes)).collect();
        let versions: Vec<_> = cells.iter().map(|(_, _, cell)| ordered::version(cell.version)).collect();
        let expiries: Vec<_> = cells.iter().map(|(_, _, cell)| bigint(cell.expires)).collect();
        let parameters: [Parameter<'_>; 8] = [
            (&self.lock, Type::INT8),
            (&ordered::number(from), Type::TEXT),
            (&ordered::number(to), Type::TEXT),
            (&names, Type::BYTEA_ARRAY),
            (&keys, Type::BYTEA_ARRAY),
            (&values, Type::BYTEA_ARRAY),
            (&versions, Type::TEXT_ARRAY),
            (&expiries, Type::INT8_ARRAY),
        ];
        let has_moved = self.took_effect(&self.execute(ADVANCE, &parameters, stores::advance_time(&cells)).await?)?;
        if has_moved {
            self.remove_obsolete(cells.len()).await;
        }
        Ok(has_moved)
    }
}
