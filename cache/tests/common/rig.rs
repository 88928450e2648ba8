//! In-process sites, each with its own log, and with a proxy in front of the site and of the log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use flexlog_cache::site::{DEFAULT_NAME, Jwt, Rights, SiteId, admin};
use flexlog_cache::{Cache, CacheBuilder, Commit, Event, Events, Site, SiteConfig, Status, Stop, Txn, Value};
use flexlog_client::Client;
use flexlog_server::embedded::{Embedded, MIN_SEGMENT_BYTES};
use flexlog_testkit::proxy::{Proxy, Wire};
use parking_lot::Mutex;
use tempfile::TempDir;

pub const SECRET: &[u8] = b"a secret that is long enough for the tests";

/// Awaits a future, with a timeout that suffices on a busy machine.
pub async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(90), future)
        .await
        .unwrap_or_else(|_| panic!("this did not happen: {what}"))
}

/// Polls a check until it returns a value, for changes without a notification.
pub async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(outcome) = check().await {
                return outcome;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    with_timeout(what, polling).await
}

/// The URL at which caches reach a site.
pub fn site_url(address: SocketAddr) -> String {
    format!("ws://{address}/cache")
}

pub fn rights(who: &str, read: &[&str], write: &[&str]) -> Rights {
    let texts = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
    Rights {
        who: who.to_owned(),
        read: texts(read),
        write: texts(write),
        until: SystemTime::now() + Duration::from_secs(3600),
    }
}

pub fn token(who: &str, read: &[&str], write: &[&str]) -> String {
    Jwt::sign(SECRET, &rights(who, read, write)).unwrap()
}

/// Retries while the cache is offline, which a busy machine can cause briefly.
async fn online<T>(cache: &Cache, mut f: impl FnMut(&mut Txn<'_, '_>) -> Result<T, Stop>) -> (T, Commit) {
    let attempt =
        async || Some(cache.transact(&mut f).await).filter(|outcome| !matches!(outcome, Err(Stop::Offline(_))));
    eventually("a transaction", attempt).await.unwrap()
}

pub async fn write(cache: &Cache, f: impl FnMut(&mut Txn<'_, '_>) -> Result<(), Stop>) {
    with_timeout("a transaction is durable", online(cache, f).await.1.durable()).await.unwrap();
}

pub async fn read<T>(cache: &Cache, f: impl FnMut(&mut Txn<'_, '_>) -> Result<T, Stop>) -> T {
    online(cache, f).await.0
}

/// Waits until a counter has a value, and never sees a higher one.
pub async fn wait_for_counter(cache: &Cache, name: &str, wanted: i64) {
    let check = async || {
        let count = read(cache, |tx| tx.counter(name).get()).await;
        assert!(count <= wanted, "{name} is {count}, above {wanted}");
        (count == wanted).then_some(())
    };
    eventually(&format!("{name} is {wanted}"), check).await;
}

pub async fn status(cache: &Cache, is_wanted: impl Fn(&Status) -> bool) -> Status {
    eventually("a status", async || Some(cache.status()).filter(&is_wanted)).await
}

/// Waits until a cache reports a problem with this text. On a busy machine a timeout may come first.
pub async fn problem(cache: &Cache, text: &str) {
    let check = async || match cache.status().problem {
        Some(problem) if problem.contains(text) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    flexlog_testkit::wait::eventually(text, check).await;
}

pub async fn event(events: &mut Events, is_wanted: impl Fn(&Event) -> bool) -> Event {
    loop {
        let event = with_timeout("an event", events.next()).await.unwrap();
        if is_wanted(&event) {
            return event;
        }
    }
}

/// A procedure that returns the next ticket number.
pub fn ticket(tx: &mut Txn<'_, '_>, input: Value) -> Result<Value, Stop> {
    tx.counter("strict/tickets").add(1)?;
    let (number, who) = (tx.counter("strict/tickets").get()?, tx.who().unwrap().to_owned());
    tx.register("strict/last").put(who)?;
    match input.as_str() {
        Some("fail") => Err(Stop::Own("sold out".to_owned())),
        Some("panic") => panic!("as asked"),
        _ => Ok(number.into()),
    }
}

pub struct TestSite {
    pub id: SiteId,
    pub site: Option<Site>,
    pub client: Client,
    /// The proxy in front of the site, for caches.
    pub site_proxy: Proxy,
    /// The proxy in front of the log, for other sites.
    pub log_proxy: Proxy,
    _log: Embedded,
}

pub struct Rig {
    pub sites: Vec<TestSite>,
    configure: fn(SiteConfig) -> SiteConfig,
    pub folder: TempDir,
}

impl Rig {
    pub async fn new(sites: usize) -> Self {
        Self::with(sites, |config| config).await
    }

    pub async fn with(sites: usize, configure: fn(SiteConfig) -> SiteConfig) -> Self {
        let mut rig = Self { sites: Vec::new(), configure, folder: tempfile::tempdir().unwrap() };
        for _ in 0..sites {
            rig.add(0).await;
        }
        // Wait until every site knows that the others have begun.
        for place in &rig.sites {
            let all_begun = async || {
                admin::status(&place.client, DEFAULT_NAME)
                    .await
                    .unwrap()
                    .sites
                    .iter()
                    .all(|site| site.begun)
                    .then_some(())
            };
            eventually("all have begun", all_begun).await;
        }
        rig
    }

    /// Adds a site as a copy of another, and waits until it serves.
    pub async fn add(&mut self, source: usize) {
        let folder = self.folder.path().join(self.sites.len().to_string());
        let builder = Embedded::builder(folder).replicas(1).listen("127.0.0.1:0").segment_bytes(MIN_SEGMENT_BYTES);
        let log = tokio::task::spawn_blocking(|| builder.start()).await.unwrap().unwrap();
        let client = Client::builder().connect_with(log.ready().connector.clone()).await.unwrap();
        let (site_proxy, log_proxy) = (Proxy::new().await, Proxy::new().await);
        log_proxy.point_at(log.ready().address.unwrap());
        let address = log_proxy.address.to_string();
        let id = match self.sites.get(source) {
            None => admin::init(&client, DEFAULT_NAME, &address).await,
            Some(source) => admin::add(&client, DEFAULT_NAME, &address, &source.client).await,
        };
        self.sites.push(TestSite { id: id.unwrap(), site: None, client, site_proxy, log_proxy, _log: log });
        self.start(self.sites.len() - 1).await;
    }

    /// Starts another process of a site.
    pub async fn process(&self, at: usize) -> Site {
        let config = SiteConfig::new(self.sites[at].client.clone())
            .listen("127.0.0.1:0")
            .strict("strict/")
            .procedure("ticket", ticket);
        Site::start((self.configure)(config), Jwt::new(SECRET).unwrap()).await.unwrap()
    }

    pub async fn start(&mut self, at: usize) {
        let site = self.process(at).await;
        assert!(with_timeout("a site serves", site.serving()).await);
        self.sites[at].site_proxy.point_at(site.address());
        self.sites[at].site = Some(site);
    }

    pub fn site(&self, at: usize) -> &Site {
        self.sites[at].site.as_ref().unwrap()
    }

    /// Stops a site's process, and makes its log unreachable.
    pub fn fail_site(&mut self, at: usize) {
        self.sites[at].log_proxy.set(Wire::Closed);
        self.sites[at].site = None;
    }

    pub async fn remove(&self, which: usize, via: usize) {
        assert!(admin::remove(&self.sites[via].client, DEFAULT_NAME, self.sites[which].id).await.unwrap());
    }

    /// A builder for a user with all rights, at these sites.
    pub fn builder(&self, sites: &[usize]) -> CacheBuilder {
        let builder = Cache::builder().fixed_token(token("ann", &["/"], &["/"]));
        sites.iter().fold(builder, |builder, at| builder.site(site_url(self.sites[*at].site_proxy.address)))
    }

    /// A cache at the first site, and the token for its next connection.
    pub async fn cache_with(&self, first: String) -> (Cache, Arc<Mutex<String>>) {
        let current = Arc::new(Mutex::new(first));
        let source = current.clone();
        let token = move || std::future::ready(Ok::<_, String>(source.lock().clone()));
        (self.builder(&[0]).token(token).open().await.unwrap(), current)
    }

    pub async fn cache(&self, sites: &[usize]) -> Cache {
        self.builder(sites).open().await.unwrap()
    }
}
