//! Durable functions on the log, with exactly-once execution.
//!
//! A function reads and writes shared state, calls other functions, and waits. Its worker may crash at any moment, and
//! the outcome is still that of one uninterrupted run.
//!
//! ```no_run
//! use flexlog_functions::{Ctx, Error, Keyed, Table, Worker};
//!
//! const ADD: Keyed<i64, i64> = Keyed::new("account.add"); // one call at a time for each key of "account"
//! const BALANCE: Table<i64> = Table::new("balance");
//!
//! async fn add(ctx: Ctx, amount: i64) -> Result<i64, Error> {
//!     let balance = ctx.read(&BALANCE, ctx.key()).await?.unwrap_or(0) + amount;
//!     if balance < 0 {
//!         return Err(Error::failed("insufficient funds"));
//!     }
//!     ctx.write(&BALANCE, ctx.key(), &balance).await?;
//!     Ok(balance)
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Error> {
//!     Worker::local("data").on(ADD, add).serve("127.0.0.1:8080").await
//! }
//! ```

pub mod conformance;
mod core;
mod error;
mod names;
#[cfg(test)]
mod planted;
mod shell;

#[cfg(all(doctest, feature = "local"))]
#[doc = include_str!("../../docs/start/functions.md")]
struct Manual;

pub use crate::core::admin::{
    Blocker, BlockerKind, Bulk, BulkAction, BulkFailure, BulkFilter, BulkReport, CallFailure, CallInfo, CallQuery,
    CallState, Filter, Holdup, JournalInfo, OperationInfo, Stuck,
};
pub use crate::core::calling::CallError;
pub use crate::core::context::{Call, Ctx, EffectError, Either, Op, Outgoing, Page, PromiseId, Retry, Run, first};
pub use crate::core::history::{EndedCall, EndedCalls, Outcome, Search, SearchCursor};
#[doc(hidden)]
pub use crate::core::history::{format_span, format_time};
pub use crate::core::json::Exact;
pub use crate::core::leftovers::UnreadMessage;
pub use crate::core::limits::Limit;
pub use crate::core::modes::Mode;
pub use crate::core::record::{Id, NoId};
pub use crate::core::signals::Recipient;
pub use crate::core::{Cell, Store, StoreError};
pub use crate::error::Error;
pub use crate::names::{Fun, Keyed, Named, Table, Target};
pub use crate::shell::deployments::{Deployed, Deployment};
pub use crate::shell::edge::{Edge, EdgeReply};
pub use crate::shell::functions::{Functions, Start};
pub use crate::shell::log_store::LogStore;
#[cfg(feature = "postgres")]
pub use crate::shell::postgres::Postgres;
pub use crate::shell::redb::Redb;
pub use crate::shell::triggers::{
    ConsumedRecord, Consumer, ConsumerInfo, Header, Missed, Order, Schedule, ScheduleInfo, TableInfo, Tick,
};
#[cfg(feature = "valkey")]
pub use crate::shell::valkey::Valkey;
pub use crate::shell::worker::Worker;
