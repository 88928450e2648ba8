//! The domains of an edge: which exist, and a link for each one that has been called.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flexlog_edge::edge::Config;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Link, Node, Primaries};
use crate::net::AdminRequest;
use crate::wasm::Functions;

/// A readiness check reuses an answer of the primaries for this long.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Domains {
    primaries: Primaries,
    node: Arc<Node>,
    /// The names in the last report of a primary.
    names: Mutex<BTreeSet<String>>,
    links: Mutex<BTreeMap<String, Arc<Link>>>,
    /// When the last report was requested, and the outcome.
    last_refresh: tokio::sync::Mutex<Option<(Instant, Result<(), String>)>>,
}

impl Domains {
    pub(super) fn start(primaries: Primaries, node: Arc<Node>) -> Arc<Self> {
        let (names, links, last_refresh) = Default::default();
        let domains = Arc::new(Self { primaries, node, names, links, last_refresh });
        let early = domains.clone();
        tokio::spawn(async move { early.refresh(Duration::ZERO).await });
        domains
    }

    /// `None` if the domain does not exist.
    pub(super) async fn link(self: &Arc<Self>, domain: &str) -> Result<Option<Arc<Link>>, String> {
        let known = self.links.lock().get(domain).cloned();
        match known {
            Some(link) if link.is_deleted() => self.forget(&link),
            Some(link) => return Ok(Some(link)),
            None => {}
        }
        if !self.names.lock().contains(domain) {
            let refresh = tokio::time::timeout(Config::default().leader_timeout, self.refresh(Duration::ZERO));
            refresh.await.map_err(|late| late.to_string())??;
            if !self.names.lock().contains(domain) {
                return Ok(None);
            }
        }
        let mut links = self.links.lock();
        if !links.contains_key(domain) {
            links.insert(domain.to_owned(), self.start_link(domain));
            self.share_cache(&links);
        }
        Ok(links.get(domain).cloned())
    }

    fn start_link(self: &Arc<Self>, domain: &str) -> Arc<Link> {
        let Node { options, engine, metrics, .. } = &*self.node;
        let functions = Functions::new(domain, engine.clone(), &options.runs, metrics.clone());
        let link = Link::for_edge(domain, self.primaries.clone(), functions, metrics.clone());
        let domains = self.clone();
        let watched = link.clone();
        tokio::spawn(async move {
            watched.deleted().await;
            domains.forget(&watched);
        });
        link
    }

    fn share_cache(&self, links: &BTreeMap<String, Arc<Link>>) {
        let total = (self.node.options.cache_mib as usize) << 20;
        links.values().for_each(|link| link.resize_cache(total / links.len()));
    }

    /// Removes the link of a deleted domain, unless its name has a new link already.
    fn forget(&self, link: &Arc<Link>) {
        let mut links = self.links.lock();
        if links.get(&link.domain).is_some_and(|current| Arc::ptr_eq(current, link)) {
            links.remove(&link.domain);
            self.names.lock().remove(&link.domain);
            self.node.metrics.forget(&link.domain);
            self.share_cache(&links);
        }
    }

    /// `None` if some domain has a leader or, before the first call, some primary answers. The text is public, so it
    /// names no address.
    pub(super) async fn why_not_ready(self: &Arc<Self>) -> Option<&'static str> {
        const NO_PRIMARY: &str = "no primary is reachable: see the edge's log";
        const NO_LEADER: &str = "a primary is reachable, but none serves as leader: check that the log is running, \
            and see `flexlog-edge status`";
        let mut links: Vec<_> = self.links.lock().values().cloned().collect();
        // A new link's first attempt to connect is not a failure.
        links.retain(|link| link.is_connected() || link.last_error().is_some());
        if links.iter().any(|link| link.is_connected()) {
            return None;
        }
        if !links.is_empty() {
            return Some(if links.iter().any(|link| link.reaches_primary()) { NO_LEADER } else { NO_PRIMARY });
        }
        // In a task, so that a slow answer still serves the next check.
        let domains = self.clone();
        let probe = tokio::spawn(async move { domains.refresh(PROBE_INTERVAL).await });
        match tokio::time::timeout(Config::default().leader_timeout, probe).await {
            Ok(Ok(Ok(()))) => None,
            _ => Some(NO_PRIMARY),
        }
    }

    /// Waits for the calls in flight, including those whose users have left, and closes all links.
    pub(super) async fn close(&self) {
        let links: Vec<_> = self.links.lock().values().cloned().collect();
        futures::future::join_all(links.iter().map(|link| link.close())).await;
    }

    /// Updates the names, unless a report was requested within `max_age`. All callers that wait here share the next
    /// request, so that requests for unknown names cannot flood a primary.
    async fn refresh(&self, max_age: Duration) -> Result<(), String> {
        let called = Instant::now();
        let mut last = self.last_refresh.lock().await;
        if let Some((_, outcome)) = last.as_ref().filter(|(requested, _)| *requested + max_age >= called) {
            return outcome.clone();
        }
        let requested = Instant::now();
        let outcome = self.primaries.admin_request(&AdminRequest::Report).await.map(|report| {
            *self.names.lock() = report.domains.into_iter().map(|domain| domain.name).collect();
        });
        if let Err(why) = &outcome
            && last.as_ref().is_none_or(|(_, previous)| *previous != outcome)
        {
            tracing::warn!("{why}");
        }
        *last = Some((requested, outcome.clone()));
        outcome
    }
}
