//! Finds the Kafka transactions that stay open in this server's shard, for the status, the metrics and the gateway.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use flexlog_engine::jobs::{Job, JobError, Scope};
#[cfg(feature = "kafka")]
use flexlog_kafka::metrics::{transactional_id, transactional_ids_warning};
use flexlog_protocol::transaction::producer_of_hold;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, SeqNum};

use super::SharedHost;

const SCAN_EVERY: Duration = Duration::from_secs(2);
/// The age from which the status names a transaction. Kafka's clients time out after a minute by default.
const OLD_AFTER: Duration = Duration::from_secs(60);

/// An open transaction in a color, which two scans have found.
#[derive(Clone)]
pub(crate) struct Hold {
    pub(crate) color: String,
    pub(crate) producer: i64,
    /// When this server first saw it.
    pub(crate) since: Instant,
}

#[cfg(not(feature = "kafka"))]
fn transactional_id(_producer: i64) -> Option<String> {
    None
}

#[cfg(not(feature = "kafka"))]
fn transactional_ids_warning() -> Option<String> {
    None
}

/// Names the oldest transaction, and transactional ids that run out of space.
pub(crate) fn warnings(holds: &[Hold]) -> Vec<String> {
    age_warning(holds).into_iter().chain(transactional_ids_warning()).collect()
}

fn age_warning(holds: &[Hold]) -> Option<String> {
    let Hold { color, producer, since } = holds.iter().min_by_key(|hold| hold.since)?;
    let minutes = Some(since.elapsed()).filter(|age| *age >= OLD_AFTER)?.as_secs() / 60;
    let (name, step) = match transactional_id(*producer) {
        Some(id) => (format!("{id:?}"), "if its producer is gone, run `flexlog transaction abort` with that id"),
        None => (format!("of the producer {producer}"), "see `flexlog transaction list`, and give every node --kafka"),
    };
    Some(format!(
        "the Kafka transaction {name} has been open for {minutes} min, and committed readers of '{color}' wait: {step}"
    ))
}

/// The job.
#[derive(Default)]
pub(super) struct HoldScan {
    /// By color and number: the producer, and when the hold was first seen.
    known: BTreeMap<(Color, SeqNum), (i64, Instant)>,
}

impl Job<SharedHost> for HoldScan {
    const NAME: &'static str = "open-transactions";
    const SCOPE: Scope = Scope::EachMember;

    async fn turn(&mut self, host: &SharedHost) -> Result<Duration, JobError> {
        let mut found = BTreeMap::new();
        if let Some(member) = host.driver.engine().current_member() {
            for (color, tag, number) in member.holds().filter(|(color, ..)| member.phase(*color) == Phase::Open) {
                found.extend(producer_of_hold(tag.as_bytes()).map(|id| ((color, number), (id, Instant::now()))));
            }
        }
        let (mut lasting, mut names) = (Vec::new(), BTreeMap::new());
        for (key, hold) in &mut found {
            let Some(&(producer, since)) = self.known.get(key) else { continue };
            *hold = (producer, since);
            if let Entry::Vacant(name) = names.entry(key.0) {
                let record = host.catalog.finder().any_version(key.0).await.ok().flatten();
                name.insert(record.map(|record| record.name.to_string()));
            }
            if let Some(Some(color)) = names.get(&key.0) {
                lasting.push(Hold { color: color.clone(), producer, since });
            }
        }
        self.known = found;
        *host.report.holds.lock() = lasting;
        Ok(SCAN_EVERY)
    }
}
