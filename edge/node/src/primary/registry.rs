//! The domains of a log. The color `edge.domains` has a record for each: its name and its first home, with the name as tag.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flexlog_client::{AppendError, ColorSpec, Log, NextOutcome, SeqNum, Tag};
use flexlog_edge::record::{self, Home};
use parking_lot::Mutex;

use super::Node;
use super::domain::Domain;
use crate::net::Report;

const COLOR: &str = "edge.domains";
/// Each takes a thread on every primary.
const DOMAINS: usize = 256;
const POLL: Duration = Duration::from_millis(200);

pub(super) struct Registry {
    node: Arc<Node>,
    log: Log,
    /// Where to read on.
    next: tokio::sync::Mutex<SeqNum>,
    domains: Mutex<BTreeMap<String, Arc<Domain>>>,
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Registry {
    pub(super) async fn start(node: Node) -> crate::Result<Arc<Self>> {
        let (log, next) = (node.client.color(COLOR).await?, SeqNum::MIN.into());
        let registry = Arc::new(Self { node: Arc::new(node), log, next, domains: Mutex::default() });
        registry.refresh().await?;
        let polled = registry.clone();
        tokio::spawn(async move {
            let mut before = Ok(());
            loop {
                tokio::time::sleep(POLL).await;
                let now = polled.refresh().await;
                if let (Ok(()), Err(why)) = (&before, &now) {
                    tracing::warn!("new domains are not seen: {why}");
                }
                before = now;
            }
        });
        Ok(registry)
    }

    /// Begins to serve the domains that are new.
    pub(super) async fn refresh(&self) -> Result<(), String> {
        let mut next = self.next.lock().await;
        loop {
            match self.log.read_next(*next).await.map_err(text)? {
                NextOutcome::NotYet { .. } => return Ok(()),
                NextOutcome::Trimmed { .. } => {
                    return Err(format!(
                        "color '{COLOR}' was trimmed: take retention off it, and restore it from a backup"
                    ));
                }
                NextOutcome::Record { number, record } => {
                    let unreadable = |why| format!("record {number} of color '{COLOR}' {why}");
                    let (name, home): (String, Home) = record::decode(record.payload()).map_err(unreadable)?;
                    let domain = Domain::start(&self.node, &name, home)?;
                    self.domains.lock().insert(name, domain);
                    *next = number.above();
                }
            }
        }
    }

    pub(super) async fn domain(&self, name: &str) -> Result<Arc<Domain>, String> {
        let known = || self.domains.lock().get(name).cloned();
        if known().is_none() {
            self.refresh().await?;
        }
        known().ok_or_else(|| format!("there is no domain '{}': `flexlog-edge deploy` makes one", name.escape_debug()))
    }

    pub(super) fn report(&self) -> Report {
        let domains = self.domains.lock().values().map(|domain| domain.report()).collect();
        Report { site: self.node.options.site.clone(), domains }
    }

    /// Does nothing where the domain is there.
    pub(super) async fn create(&self, name: &str, owner: Option<String>) -> Result<(), String> {
        let name = crate::admin::name(name)?;
        self.refresh().await?;
        let (is_known, count) = {
            let domains = self.domains.lock();
            (domains.contains_key(&name), domains.len())
        };
        if is_known {
            return Ok(());
        }
        if count >= DOMAINS {
            return Err(format!(
                "a log has {DOMAINS} domains at most: add the functions to one of them, or take another log"
            ));
        }
        let home = self.new_home(&name, self.node.options.site.clone(), owner).await?;
        let own = self.log.tag(Tag::new(name.clone()).map_err(text)?);
        match own.append_after(None, record::encode(&(name, home))).await {
            Ok(_) | Err(AppendError::ConditionFailed { .. }) => self.refresh().await,
            Err(error) => Err(text(error)),
        }
    }

    pub(super) async fn relocate(&self, name: &str, site: String, owner: Option<String>) -> Result<(), String> {
        let (domain, site) = (self.domain(name).await?, crate::admin::name(&site)?);
        if !domain.report().status.is_some_and(|status| status.is_leading) {
            return Err(format!("the primary at {} does not lead '{name}' now: try again", self.node.address));
        }
        domain.relocate(self.new_home(name, site, owner).await?).await;
        Ok(())
    }

    /// Makes two colors that were never used.
    async fn new_home(&self, name: &str, site: String, owner: Option<String>) -> Result<Home, String> {
        let home = Home { color: format!("edge.{name}.{:012x}", rand::random::<u64>() >> 16), site };
        for color in [home.color.clone(), home.state_color()] {
            let spec = ColorSpec::new(color);
            let spec = if let Some(owner) = &owner { spec.owner(owner) } else { spec };
            self.node.client.ensure_color(spec).await.map_err(text)?;
        }
        Ok(home)
    }
}
