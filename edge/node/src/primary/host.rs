//! Runs the protocol of one domain, and provides its log, clocks and events.

use std::sync::Arc;
use std::time::Duration;

use flexlog_edge::message::Request;
use flexlog_edge::primary::{self, Appended, Config, Encoded, Event, Host, Last, LogError, Output, Read};
use flexlog_edge::record::{Home, Number};
use flexlog_edge::{Data, Value};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::domain::Domain;
use super::log::Colors;
use crate::panics;

/// Runs until the domain is deleted. After a panic it reloads the state from the log, as a restarted process would.
pub(super) async fn run(domain: Arc<Domain>, first_home: Home, events: mpsc::Receiver<Event>) {
    let node = domain.node.clone();
    let config = Config {
        push_bytes: usize::from(node.options.push_kib) << 10,
        domain_bytes: u64::from(node.options.domain_mib) << 20,
        checkpoint_bytes: u64::from(node.options.checkpoint_kib) << 10,
        ..Config::new(first_home, node.address.clone(), node.options.site.clone())
    };
    let colors = Colors::new(node.client.clone());
    let host = DomainHost { domain: domain.clone(), colors, events: events.into(), start: Instant::now() };
    tokio::select! {
        biased;
        () = domain.deleted() => {}
        _ = domain.supervisor.keep_running(|| primary::run(&host, &config), || domain.reset_after_panic()) => {}
    }
    domain.reset();
    node.metrics.forget(&domain.name);
}

struct DomainHost {
    domain: Arc<Domain>,
    colors: Colors,
    events: tokio::sync::Mutex<mpsc::Receiver<Event>>,
    start: Instant,
}

impl Host for DomainHost {
    async fn append(&self, color: &str, after: Option<Number>, records: &[Encoded]) -> Result<Appended, LogError> {
        // A standby appends only to claim the lead.
        if !self.domain.is_leading() {
            self.domain.wait_before_claim().await;
        }
        self.colors.append(color, after, records).await
    }

    async fn put(&self, color: &str, part: Value) -> Result<Number, LogError> {
        self.colors.put(color, part).await
    }

    async fn last(&self, color: &str, which: Last) -> Result<Option<(Number, Value)>, LogError> {
        self.colors.last(color, which).await
    }

    async fn read(&self, color: &str, from: Number) -> Result<Read, LogError> {
        self.colors.read(color, from).await
    }

    async fn ends_before(&self, color: &str, from: Number) -> Result<bool, LogError> {
        self.colors.ends_before(color, from).await
    }

    async fn trim(&self, color: &str, upto: Number) -> Result<(), LogError> {
        self.colors.trim(color, upto).await
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn date(&self) -> Duration {
        crate::date()
    }

    async fn sleep_until(&self, time: Duration) {
        tokio::time::sleep_until(self.start + time).await;
    }

    fn random(&self) -> u128 {
        rand::random()
    }

    async fn event(&self) -> Event {
        let Some(event) = self.events.lock().await.recv().await else { return std::future::pending().await };
        if let Event::Request(_, Request::Call(call)) = &event {
            panics::inject("leader", &call.input.function);
        }
        event
    }

    fn emit(&self, output: Output) {
        self.domain.handle_output(output);
    }

    fn observe(&self, data: &Data) {
        self.domain.observe(data);
    }

    fn is_stopping(&self) -> bool {
        self.domain.should_resign()
    }
}
