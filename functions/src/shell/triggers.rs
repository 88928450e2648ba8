//! Schedules, consumers, limits and automatic modes, for programs and operators.

mod cluster;
mod routes;

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_client::Client;

use self::cluster::Cluster;
pub(super) use self::routes::routes;
use super::functions::Functions;
use super::worker::Worker;
use crate::core::engine::Engine;
pub use crate::core::triggers::auto::TableInfo;
pub use crate::core::triggers::consumer::{ConsumedRecord, Consumer, ConsumerInfo, Order};
pub use crate::core::triggers::input::Header;
pub use crate::core::triggers::schedule::{Missed, Schedule, ScheduleInfo, Tick};
use crate::core::triggers::{Triggers, Unserved};
use crate::{CallError, Error, Limit, Mode, Table};

/// What a [`Worker`] defines when it starts.
#[derive(Default)]
pub(super) struct Options {
    schedules: BTreeMap<String, Schedule>,
    consumers: BTreeMap<String, Consumer>,
    automatic_tables: Vec<String>,
}

fn triggers(engine: &Arc<Engine>, client: &Client, application: &str) -> Triggers {
    let cluster = Cluster { client: client.clone(), application: application.to_owned() };
    Triggers { engine: Arc::clone(engine), environment: Arc::new(cluster) }
}

pub(super) async fn start(
    engine: &Arc<Engine>,
    client: &Client,
    application: &str,
    options: Options,
) -> Result<(), Error> {
    let triggers = triggers(engine, client, application);
    let failed = |kind: &str, name: &str, error| Error::Failed(format!("cannot set {kind} '{name}': {error}"));
    for (name, schedule) in options.schedules {
        let set = triggers.set_schedule(&name, schedule, Unserved::Accept).await;
        set.map_err(|error| failed("schedule", &name, error))?;
    }
    for (name, consumer) in options.consumers {
        let set = triggers.set_consumer(&name, consumer, Unserved::Accept).await;
        set.map_err(|error| failed("consumer", &name, error))?;
    }
    for table in options.automatic_tables {
        engine.switch_automatically(&table).await.map_err(|error| failed("mode auto for table", &table, error))?;
    }
    triggers.start()
}

impl Worker {
    /// Sets a schedule when the worker starts, as [`Functions::set_schedule`] does. It belongs to the application, and
    /// stays until it is removed. Its function may be that of a worker that starts later.
    pub fn schedule(mut self, name: &str, schedule: Schedule) -> Self {
        if self.triggers.schedules.insert(name.to_owned(), schedule).is_some() {
            self.refused.get_or_insert(format!("two schedules are named '{name}': rename one"));
        }
        self
    }

    /// Sets a consumer when the worker starts, as [`Functions::set_consumer`] does. It belongs to the application, and
    /// stays until it is removed. Its function may be that of a worker that starts later.
    pub fn consumer(mut self, name: &str, consumer: Consumer) -> Self {
        if self.triggers.consumers.insert(name.to_owned(), consumer).is_some() {
            self.refused.get_or_insert(format!("two consumers are named '{name}': rename one"));
        }
        self
    }

    /// Calls [`Functions::switch_automatically`] each time the worker starts.
    pub fn switch_automatically<T>(mut self, table: &Table<T>) -> Self {
        self.triggers.automatic_tables.push(table.name.to_owned());
        self
    }
}

impl Functions {
    fn triggers(&self) -> Triggers {
        triggers(&self.engine, &self.client, &self.application)
    }

    /// Creates or replaces a schedule. Each tick from now on starts one call, however many workers there are.
    ///
    /// # Errors
    /// `Input` for a bad name, expression, zone, key or input; `NoFunction`; `Conflict` beyond 1,000 schedules.
    pub async fn set_schedule(&self, name: &str, schedule: Schedule) -> Result<(), CallError> {
        self.triggers().set_schedule(name, schedule, Unserved::Refuse).await
    }

    /// Removes a schedule, and returns whether there was one. Calls that it has started continue.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn remove_schedule(&self, name: &str) -> Result<bool, CallError> {
        self.triggers().remove_schedule(name).await
    }

    /// The application's schedules, by name.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn schedules(&self) -> Result<Vec<ScheduleInfo>, CallError> {
        self.triggers().schedules(None).await
    }

    /// Creates or replaces a consumer. One that is replaced keeps its position. If its color does not exist, it waits.
    ///
    /// # Errors
    /// `Input` for a bad name or option, or a function that does not fit; `NoFunction`; `Conflict` if the worker may
    /// not read the color, if the color, tag or start of an existing consumer would change, or beyond 100 consumers.
    pub async fn set_consumer(&self, name: &str, consumer: Consumer) -> Result<(), CallError> {
        self.triggers().set_consumer(name, consumer, Unserved::Refuse).await
    }

    /// Removes a consumer with its position, and returns whether there was one. Calls that it has started continue.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn remove_consumer(&self, name: &str) -> Result<bool, CallError> {
        self.triggers().remove_consumer(name).await
    }

    /// The application's consumers, by name, with their lag.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn consumers(&self) -> Result<Vec<ConsumerInfo>, CallError> {
        self.triggers().consumers(None).await
    }

    /// Gives a table a fixed mode while calls continue, and ends its mode `auto`. Returns once the switch is complete.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn switch<T>(&self, table: &Table<T>, mode: Mode) -> Result<(), CallError> {
        self.engine.switch(table.name, mode).await
    }

    /// Gives a table mode `auto`: it switches to the [`Mode`] that logs its rarer operation, until
    /// [`Functions::switch`] fixes one. While it logs reads, the log cannot restore it.
    ///
    /// # Errors
    /// `Input` for a reserved name; `Conflict` beyond 256 such tables.
    pub async fn switch_automatically<T>(&self, table: &Table<T>) -> Result<(), CallError> {
        self.engine.switch_automatically(table.name).await
    }

    /// The tables that have mode `auto` or were ever switched. All others log their writes.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn tables(&self) -> Result<Vec<TableInfo>, CallError> {
        self.engine.tables().await
    }

    /// Replaces the limits of a function, for all workers. An empty list removes them.
    ///
    /// # Errors
    /// `Input` for a bad limit; `NoFunction` if no worker serves the function.
    pub async fn set_limits(&self, function: &str, limits: &[Limit]) -> Result<(), CallError> {
        if !limits.is_empty() && !self.triggers().is_served(function) {
            return Err(CallError::NoFunction(function.to_owned()));
        }
        self.engine.set_limits(function, limits).await
    }

    /// The limits of each function that has some.
    ///
    /// # Errors
    /// This worker has stopped.
    pub async fn limits(&self) -> Result<BTreeMap<String, Vec<Limit>>, CallError> {
        self.engine.catch_up().await?;
        Ok(self.engine.limits())
    }
}
