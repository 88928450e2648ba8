//! The domains of a log.
//!
//! The color `edge.domains` has records of a name and a home, with the name as their tag. A record creates the domain,
//! with that first home. If its site is empty, it deletes the domain instead, and retires the home. A deletion is one
//! batch with a record for each home; any primary then deletes their colors, also after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flexlog_client::{AppendError, ColorError, ColorSpec, Condition, Log, NextOutcome, Record, SeqNum, Tag};
use flexlog_edge::record::{self, Home};
use flexlog_service::connect::wait_for_log;
use parking_lot::Mutex;

use super::Node;
use super::domain::Domain;
use crate::net::{Report, no_such_domain};
use crate::panics::Supervisor;

const COLOR: &str = "edge.domains";
/// The maximum number of domains. Each takes a thread on every primary.
const MAX_DOMAINS: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The length of the random part of a home's color.
const SUFFIX_DIGITS: usize = 12;

pub(super) struct Registry {
    pub(super) node: Arc<Node>,
    /// A reference to this registry, for the domains that it starts.
    this: Weak<Self>,
    log: Log,
    reader: tokio::sync::Mutex<Reader>,
    domains: Mutex<BTreeMap<String, Arc<Domain>>>,
    /// The colors of retired homes that may still exist.
    retired: Mutex<BTreeSet<String>>,
}

struct Reader {
    next: SeqNum,
    /// The first home of each created domain, or `None` for a deleted one. They are applied at the color's end, so that
    /// no domain is started only to be deleted.
    changes: BTreeMap<String, Option<Home>>,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Registry {
    pub(super) async fn start(node: Node) -> crate::Result<Arc<Self>> {
        // A log may accept connections before it can serve.
        let log = wait_for_log(|| node.client.color(COLOR), ColorError::is_retryable).await?;
        wait_for_log(|| log.read_next(SeqNum::MIN), |error| error.is_retryable()).await?;
        let reader = Reader { next: SeqNum::MIN, changes: BTreeMap::new() }.into();
        let (domains, retired) = Default::default();
        let registry =
            Arc::new_cyclic(|this| Self { node: Arc::new(node), this: this.clone(), log, reader, domains, retired });
        registry.refresh().await?;
        let this = registry.clone();
        tokio::spawn(async move {
            let supervisor = Supervisor::new(COLOR, Some(this.node.metrics.clone()));
            supervisor.keep_running(|| futures::future::join(this.poll(), this.sweep_forever()), || {}).await
        });
        Ok(registry)
    }

    async fn poll(&self) {
        let mut previous = Ok(());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let outcome = self.refresh().await;
            if let (Ok(()), Err(why)) = (&previous, &outcome) {
                tracing::warn!("new and deleted domains are not noticed: {why}");
            }
            previous = outcome;
        }
    }

    async fn sweep_forever(&self) {
        loop {
            let retired = self.retired.lock().clone();
            if let Err(why) = self.sweep(retired).await {
                tracing::warn!("the colors of a deleted domain remain for now: {why}");
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }

    async fn sweep(&self, colors: impl IntoIterator<Item = String>) -> Result<(), String> {
        for color in colors {
            self.node.client.delete_color(&color).await.map_err(text)?;
            self.retired.lock().remove(&color);
        }
        Ok(())
    }

    /// Starts the domains that are new, and stops those that are deleted.
    pub(super) async fn refresh(&self) -> Result<(), String> {
        let mut reader = self.reader.lock().await;
        loop {
            match self.log.read_next(reader.next).await.map_err(text)? {
                NextOutcome::NotYet { .. } => break,
                NextOutcome::Trimmed { .. } => {
                    return Err(format!(
                        "color '{COLOR}' was trimmed: remove its retention, and restore it from a backup"
                    ));
                }
                NextOutcome::Record { number, record } => {
                    let unreadable = |why| format!("record {number} of color '{COLOR}' {why}");
                    let (name, home): (String, Home) = record::decode(record.payload()).map_err(unreadable)?;
                    let is_deletion = home.site.is_empty();
                    if is_deletion {
                        self.retired.lock().extend(colors(&home));
                    }
                    reader.changes.insert(name, (!is_deletion).then_some(home));
                    reader.next = number.above();
                }
            }
        }
        while let Some(change) = reader.changes.first_entry() {
            let name = change.key();
            let start = |home| Domain::start(&self.node, self.this.clone(), name, home);
            let started = change.get().clone().map(start).transpose()?;
            let mut domains = self.domains.lock();
            if let Some(previous) = domains.remove(name) {
                tracing::info!(domain = name, "the domain has been deleted");
                previous.mark_deleted();
            }
            domains.extend(started.map(|domain| (name.clone(), domain)));
            change.remove();
        }
        Ok(())
    }

    pub(super) fn domains(&self) -> Vec<Arc<Domain>> {
        self.domains.lock().values().cloned().collect()
    }

    /// Whether a domain of this name exists, as of the last refresh.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.domains.lock().contains_key(name)
    }

    /// Whether this domain was deleted, as of the last refresh. Its name may be in use again.
    pub(super) fn is_deleted(&self, domain: &Arc<Domain>) -> bool {
        !self.domains.lock().get(&domain.name).is_some_and(|current| Arc::ptr_eq(current, domain))
    }

    /// `None` only if the log has confirmed that the domain does not exist.
    pub(super) async fn find(&self, name: &str) -> Result<Option<Arc<Domain>>, String> {
        let known = || self.domains.lock().get(name).cloned();
        if let Some(domain) = known() {
            return Ok(Some(domain));
        }
        self.refresh().await?;
        Ok(known())
    }

    pub(super) async fn require(&self, name: &str) -> Result<Arc<Domain>, String> {
        self.find(name).await?.ok_or_else(|| no_such_domain(name))
    }

    pub(super) fn report(&self) -> Report {
        let domains = self.domains().iter().map(|domain| domain.report()).collect();
        Report { site: self.node.options.site.clone(), domains }
    }

    /// The tag of a name, and the number of its last record. Afterwards the domains are at least that recent.
    async fn last_record(&self, name: &str) -> Result<(Tag, Option<SeqNum>), String> {
        let tag = Tag::new(crate::admin::name(name)?).map_err(text)?;
        let last = self.log.tag(tag.clone()).last().await.map_err(text)?;
        self.refresh().await?;
        Ok((tag, last.map(|(number, _)| number)))
    }

    /// Appends a record for each home, unless the name has a later record than `last`. Returns whether it did.
    async fn append(&self, name: &str, homes: &[Home], tag: Tag, last: Option<SeqNum>) -> Result<bool, String> {
        let record = |home| Record::with_tags(record::encode(&(name, home)), vec![tag.clone()]).map_err(text);
        let batch = homes.iter().map(record).collect::<Result<_, _>>()?;
        let is_appended = match self.log.append_batch_if(batch, &[Condition::Tag { tag, last }]).await {
            Ok(_) => true,
            Err(AppendError::ConditionFailed { .. }) => false,
            Err(error) => return Err(text(error)),
        };
        self.refresh().await?;
        Ok(is_appended)
    }

    /// Does nothing if the domain exists.
    pub(super) async fn create(&self, name: &str, owner: Option<String>) -> Result<(), String> {
        let (tag, last) = self.last_record(name).await?;
        let domains = self.domains();
        if domains.iter().any(|domain| domain.name == name) {
            return Ok(());
        }
        if domains.len() >= MAX_DOMAINS {
            return Err(format!(
                "a log has at most {MAX_DOMAINS} domains: remove one with `flexlog-edge delete-domain`, or use \
                 another log"
            ));
        }
        let home = self.new_home(name, self.node.options.site.clone(), owner).await?;
        self.append(name, &[home], tag, last).await.map(drop)
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), String> {
        let (tag, last) = self.last_record(name).await?;
        let domain = self.domains.lock().get(name).cloned().ok_or_else(|| no_such_domain(name))?;
        // The listing also finds the homes of moves that failed. It cannot have those of a later domain of this name,
        // since the append would then fail.
        let mut homes = self.list_homes(name).await?;
        homes.extend(domain.report().status.map(|status| status.home.color));
        if homes.is_empty() {
            // Its colors were deleted by hand, and the batch needs a record.
            homes.insert(format!("edge.{name}.{:0SUFFIX_DIGITS$}", 0));
        }
        if !self.retire(name, homes, tag, last).await? {
            return Err(format!("'{name}' was created or deleted meanwhile: see `flexlog-edge status`"));
        }
        let retired = self.retire_late_homes(name).await;
        retired.map_err(|why| format!("'{name}' is deleted, but colors edge.{name}.* may remain: {why}"))
    }

    /// Retires the homes that a move has created between a deletion's listing and its append. A later move notices the
    /// deletion itself.
    async fn retire_late_homes(&self, name: &str) -> Result<(), String> {
        let (tag, last) = self.last_record(name).await?;
        let late = self.list_homes(name).await?;
        // If the name is in use again, the homes are left to the deletion of that domain.
        if !late.is_empty() && !self.contains(name) {
            self.retire(name, late, tag, last).await?;
        }
        Ok(())
    }

    /// The colors of all homes in the log that were created for this name.
    async fn list_homes(&self, name: &str) -> Result<BTreeSet<String>, String> {
        let listed = self.node.client.colors().await.map_err(text)?;
        Ok(listed.iter().filter_map(|color| home_color(name, &color.name)).collect())
    }

    /// Appends a deletion record for each home, and deletes their colors. Returns `false`, and does nothing, if the
    /// name has a later record than `last`.
    async fn retire(
        &self,
        name: &str,
        home_colors: BTreeSet<String>,
        tag: Tag,
        last: Option<SeqNum>,
    ) -> Result<bool, String> {
        let homes: Vec<_> = home_colors.into_iter().map(|color| Home { color, site: String::new() }).collect();
        if !self.append(name, &homes, tag, last).await? {
            return Ok(false);
        }
        let swept = self.sweep(homes.iter().flat_map(colors).collect::<Vec<_>>()).await;
        swept
            .map_err(|why| format!("'{name}' is deleted, and the primaries keep trying to delete its colors: {why}"))?;
        Ok(true)
    }

    pub(super) async fn relocate(&self, name: &str, site: String, owner: Option<String>) -> Result<(), String> {
        let domain = self.require(name).await?;
        let site = crate::admin::name(&site)?;
        if !domain.is_leading() {
            return Err(format!("the primary at {} does not lead '{name}' now: try again", self.node.address));
        }
        let home = self.new_home(name, site, owner).await?;
        // A deletion that has listed the domain's colors before these were created would leave them behind.
        self.refresh().await?;
        if self.is_deleted(&domain) {
            self.retired.lock().extend(colors(&home));
            return Err(no_such_domain(name));
        }
        domain.relocate(home).await;
        Ok(())
    }

    /// Creates two colors that were never used.
    async fn new_home(&self, name: &str, site: String, owner: Option<String>) -> Result<Home, String> {
        let suffix = rand::random::<u64>() >> (64 - 4 * SUFFIX_DIGITS);
        let home = Home { color: format!("edge.{name}.{suffix:0SUFFIX_DIGITS$x}"), site };
        for color in colors(&home) {
            let spec = ColorSpec::new(color);
            let spec = if let Some(owner) = &owner { spec.owner(owner) } else { spec };
            self.node.client.ensure_color(spec).await.map_err(text)?;
        }
        Ok(home)
    }
}

fn colors(home: &Home) -> [String; 2] {
    [home.color.clone(), home.state_color()]
}

/// The color of the home to which `color` belongs, if that is a home of `domain`.
fn home_color(domain: &str, color: &str) -> Option<String> {
    let home = color.strip_suffix(".state").unwrap_or(color);
    let suffix = home.strip_prefix("edge.")?.strip_prefix(domain)?.strip_prefix('.')?;
    (suffix.len() == SUFFIX_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| home.to_owned())
}
