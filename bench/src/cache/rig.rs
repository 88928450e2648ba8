//! Sites for one workload. Each has a thread, and an embedded log of one replica on another. They read each other's logs by TCP,
//! through proxies on a thread of their own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use flexlog_cache::site::{DEFAULT_NAME, Denied, Limits, Rights, admin};
use flexlog_cache::{Cache, CacheBuilder, Site, SiteConfig};
use flexlog_client::Client;
use flexlog_server::embedded::{Embedded, Ready};
use flexlog_testkit::proxy::Proxy;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::CacheArgs;
use crate::Outcome;
use crate::measure::folder_in;
use crate::worker::Worker;

/// What is not done after so long never will be.
const PATIENCE: Duration = Duration::from_secs(120);
/// The round trip between the first two sites, unless a workload says otherwise.
pub(super) const NEAR: Duration = Duration::from_millis(80);
/// The round trip between the farthest sites.
pub(super) const FAR: Duration = Duration::from_millis(170);

/// Fails instead of waiting for ever.
pub(super) async fn patiently<T>(what: &str, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let outcome = tokio::time::timeout(PATIENCE, work).await;
    outcome
        .map_err(|_| format!("{what} takes more than {PATIENCE:?}"))?
        .map_err(|error| format!("{what}: {error}").into())
}

/// The round trips between sites.
#[derive(Clone, Copy)]
pub(super) enum Links {
    /// [`NEAR`] between the first two; from the third [`FAR`] to the first, and the mean of both to the second.
    Mixed,
    /// The same between all. With 0 there are no proxies.
    All(Duration),
}

impl Links {
    fn between(self, one: usize, other: usize) -> Duration {
        match (self, one + other) {
            (Self::All(round_trip), _) => round_trip,
            (Self::Mixed, 1) => NEAR,
            (Self::Mixed, 2) => FAR,
            (Self::Mixed, _) => (NEAR + FAR) / 2,
        }
    }
}

/// Its fields are in the order in which they must end.
pub(super) struct Rig {
    sites: Vec<(Site, Worker)>,
    _links: Vec<Proxy>,
    network: Worker,
    logs: Vec<(Ready, Worker)>,
    _folder: tempfile::TempDir,
}

impl Rig {
    /// Returns once all sites serve. `configure` adds what a workload needs to each.
    pub(super) async fn start(
        args: &CacheArgs,
        count: usize,
        links: Links,
        configure: fn(SiteConfig) -> SiteConfig,
    ) -> Outcome<Self> {
        patiently("starting the sites", async {
            let (folder, network) = (folder_in(&args.tmpfs)?, Worker::idle("network")?);
            let (mut logs, mut proxies, mut sites) = (Vec::new(), Vec::new(), Vec::new());
            for site in 0..count {
                logs.push(start_log(folder.path().join(name(site))).await?);
            }
            let first = Client::builder().connect_with(logs[0].0.connector.clone()).await?;
            for (site, (log, _)) in logs.iter().enumerate() {
                let mut routes = BTreeMap::new();
                for (other, (log, _)) in logs.iter().enumerate().filter(|(other, _)| *other != site) {
                    let (mut address, delay) =
                        (log.address.ok_or("a log does not listen")?, links.between(site, other));
                    if !delay.is_zero() {
                        let proxy = network.proxy(address, delay)?;
                        address = proxy.address;
                        proxies.push(proxy);
                    }
                    routes.insert(name(other), address);
                }
                let worker = Worker::idle("site")?;
                let client = worker.handle.spawn(Client::builder().connect_with(log.connector.clone())).await??;
                match site {
                    0 => admin::init(&client, DEFAULT_NAME, &name(site)).await?,
                    _ => admin::add(&client, DEFAULT_NAME, &name(site), &first).await?,
                };
                let started = worker.handle.spawn(Site::start(configure(config(client, routes)), admit)).await??;
                sites.push((started, worker));
            }
            for (site, _) in &mut sites {
                if !site.serving().await {
                    site.ended().await?;
                }
            }
            Ok(Self { sites, _links: proxies, network, logs, _folder: folder })
        })
        .await
    }

    pub(super) fn count(&self) -> usize {
        self.sites.len()
    }

    /// The runtime of a site's thread.
    pub(super) fn runtime(&self, site: usize) -> &Handle {
        &self.sites[site].1.handle
    }

    /// The settings of a cache that reaches a site without delay, and keeps only what it holds.
    pub(super) fn beside(&self, site: usize, who: &str) -> CacheBuilder {
        Cache::builder().site(self.sites[site].0.url()).fixed_token(who).capacity(0)
    }

    /// A way to a site with this round trip, and its URL.
    pub(super) fn route(&self, site: usize, round_trip: Duration) -> Outcome<(Proxy, String)> {
        let site = &self.sites[site].0;
        let proxy = self.network.proxy(site.address(), round_trip)?;
        let url = site.url().replace(&site.address().to_string(), &proxy.address.to_string());
        Ok((proxy, url))
    }

    /// Of each site: its thread's and its log's together.
    pub(super) async fn processor_times(&self) -> Outcome<Vec<Duration>> {
        let mut times = Vec::new();
        for ((_, site), (_, log)) in self.sites.iter().zip(&self.logs) {
            times.push(site.processor_time().await? + log.processor_time().await?);
        }
        Ok(times)
    }

    /// The most that a site has used since those were taken.
    pub(super) async fn busiest_since(&self, before: &[Duration]) -> Outcome<Duration> {
        let now = self.processor_times().await?;
        Ok(now.iter().zip(before).map(|(now, before)| now.saturating_sub(*before)).max().unwrap_or_default())
    }
}

fn name(site: usize) -> String {
    format!("site-{site}")
}

async fn start_log(folder: PathBuf) -> Outcome<(Ready, Worker)> {
    let builder = Embedded::builder(folder).listen("127.0.0.1:0").replicas(1);
    let (tell, mut told) = mpsc::unbounded_channel();
    let worker = Worker::start("log", async move |stopped| {
        let ended = builder.run(|ready| _ = tell.send(Ok(ready)), async { _ = stopped.await }).await;
        // After the start nobody listens: then the workload fails by itself.
        let _ = ended.map_err(|error| tell.send(Err(error.to_string())));
    })?;
    Ok((told.recv().await.ok_or("a log has ended before it was ready")??, worker))
}

fn config(log: Client, routes: BTreeMap<String, SocketAddr>) -> SiteConfig {
    // One user loads all data.
    let mut limits = Limits::default();
    (limits.user_bytes_per_second, limits.user_bytes_per_day) = (usize::MAX, usize::MAX);
    SiteConfig::new(log).listen("127.0.0.1:0").limits(limits).dial(move |name| {
        let address = routes.get(&name).map(ToString::to_string).ok_or(format!("there is no route to {name}"));
        async { Client::connect(address?).await.map_err(|error| error.to_string()) }
    })
}

/// A token is its user's name, and allows everything.
fn admit(token: &str) -> Result<Rights, Denied> {
    let (all, until) = (vec!["/".to_owned()], SystemTime::now() + Duration::from_secs(86_400));
    Ok(Rights { who: token.to_owned(), read: all.clone(), write: all, until })
}
