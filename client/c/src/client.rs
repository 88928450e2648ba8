//! [`Client`], and the requests that do not belong to one color.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use flexlog_client::ColorSpec;

use crate::batch::Batch;
use crate::call::Call;
use crate::closing::Closing;
use crate::error::Error;
use crate::log::Log;
use crate::options::{self, Setting};
use crate::outcome::{Content, Outcome};
use crate::process::ForkGuard;
use crate::result::Status;
use crate::runtime::Runtime;

/// A client of a cluster, with a thread of its own. Threads may share it.
pub struct Client {
    inner: flexlog_client::Client,
    closing: Closing,
    runtime: Arc<Runtime>,
}

impl Client {
    pub(crate) fn connect(addresses: &str, settings: &[Setting<'_>]) -> Result<Call, Error> {
        options::check_addresses(addresses)?;
        let _guard = ForkGuard::new();
        let mut connecting = Box::pin(options::client_builder(settings)?.connect(addresses.to_owned()));
        let runtime = Runtime::start().map_err(|error| {
            let message = format!("cannot start the client's thread: {error}: raise the limits on threads and files");
            Error::new(Status::Failed, message)
        })?;
        let connected = runtime.spawn(poll_fn(move |context| {
            let _guard = ForkGuard::new();
            connecting.as_mut().poll(context).map_err(Error::from)
        }));
        let shared = Arc::clone(&runtime);
        let work = async {
            let client = Self { inner: connected.await?, closing: Closing::default(), runtime: shared };
            Ok(Outcome::content(Content::Client(Box::new(client))))
        };
        Ok(Call::inline(&runtime, Box::pin(work)))
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.runtime.is_inherited()
    }

    /// Blocks until the appends in flight have ended, or for `timeout`. Returns whether they have ended.
    pub(crate) fn shut_down(&self, timeout: Duration) -> bool {
        self.closing.begin();
        let client = self.inner.clone();
        let closing = self.closing.clone();
        let work = async move {
            if tokio::time::timeout(timeout, client.clone().close()).await.is_err() {
                closing.time_out();
            }
            if client.close_within(Duration::ZERO).await {
                Ok(Outcome::bare(Status::Ok))
            } else {
                Err(Error::closed(true))
            }
        };
        Call::spawned(&self.runtime, work).wait(None).status == Status::Ok
    }

    pub(crate) fn color(&self, name: &str, settings: &[Setting<'_>]) -> Result<Call, Error> {
        self.runtime.check_process()?;
        let labels = options::new_color_labels(settings)?;
        let client = self.inner.clone();
        let name = name.to_owned();
        let found = self.runtime.spawn(async move {
            let Some(labels) = labels else {
                return client.existing_color(&name).await.map_err(|error| Error::from(error).without_effect());
            };
            let mut spec = ColorSpec::new(name);
            spec.labels = labels;
            Ok(client.log(&client.ensure_color(spec).await?)?)
        });
        let closing = self.closing.clone();
        let runtime = Arc::clone(&self.runtime);
        let work = async { Ok(Outcome::content(Content::Log(Box::new(Log::new(found.await?, closing, runtime))))) };
        Ok(Call::inline(&self.runtime, Box::pin(work)))
    }

    pub(crate) fn append_atomic(&self, parts: &[(&Log, &Batch)]) -> Result<Call, Error> {
        self.runtime.check_process()?;
        self.closing.check_open()?;
        let mut logs = Vec::new();
        let mut records = Vec::new();
        for (log, batch) in parts {
            if log.is_inherited() {
                return Err(Error::forked());
            }
            records.push(batch.records()?);
            logs.push(log.inner().clone());
            if !batch.conditions().is_empty() {
                let color = log.inner().name();
                let message = format!("the atomic append's part for color '{color}' has a condition: remove it");
                return Err(Error::invalid(message));
            }
        }
        let client = self.inner.clone();
        let closing = self.closing.clone();
        Ok(Call::spawned(&self.runtime, async move {
            let appended = client.append_atomic(logs.iter().zip(records)).await;
            let ranges = appended.map_err(|error| closing.append_error(error))?;
            Ok(Outcome::content(Content::Numbers(ranges.iter().map(|range| range.start.to_raw()).collect())))
        }))
    }
}
