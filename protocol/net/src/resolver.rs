//! Resolves the host names of all dials. The `flexlog` program caches the results, to reach known hosts without DNS.
//!
//! A dial starts a lookup, but waits only briefly if the host has had addresses before. A failed lookup keeps those.
//! A host has at most one lookup in flight. That runs to its end on a thread of its own, since tokio's blocking pool
//! also serves the disk, and a runtime cannot shut down before that pool.
//!
//! Libraries use that pool and no cache: the C library can delay a fork only for lookups on its runtime's threads.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;

/// How long after the start of a lookup dials prefer its result to the known addresses.
const GRACE: Duration = Duration::from_millis(5);
/// Replaces [`GRACE`] if the known addresses are stale, since another server may have them by now.
const STALE_GRACE: Duration = Duration::from_secs(1);
/// Addresses are stale this long after a lookup has ended. A failed one counts, or silent DNS would delay every dial.
const STALE_AFTER: Duration = Duration::from_secs(10);
/// The minimum interval between two lookups of a host.
const REFRESH_AFTER: Duration = Duration::from_millis(100);
/// The maximum number of remembered hosts. The least recently looked up is forgotten first.
const MAX_HOSTS: usize = 1024;

static CACHE: OnceLock<Resolver> = OnceLock::new();

/// Makes this process cache the addresses of the hosts that it dials. A forked child must not dial afterwards.
pub fn enable_address_cache() {
    CACHE.get_or_init(|| Resolver::new(REFRESH_AFTER, |host| Ok((host, 0).to_socket_addrs()?.collect())));
}

/// The last addresses that the cache has found for a host.
#[must_use]
pub fn cached_addresses(host: &str) -> Vec<SocketAddr> {
    let Some(cache) = CACHE.get() else { return Vec::new() };
    let hosts = cache.hosts.lock().unwrap_or_else(PoisonError::into_inner);
    hosts.get(host).map(|lookup| lookup.borrow().addresses.clone()).unwrap_or_default()
}

/// Starts the first lookup of a host, with the [`cached_addresses`] of an earlier process as its stale addresses.
pub fn restore_addresses(host: &str, addresses: Vec<SocketAddr>) {
    if let Some(cache) = CACHE.get() {
        // The next dial reports a full cache.
        let _ = cache.refresh(host, addresses);
    }
}

/// The socket addresses of `HOST:PORT`.
///
/// # Errors
/// If the address is invalid, or the lookup fails and the host is not cached.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let Some(cache) = CACHE.get() else { return Ok(lookup_host(address).await?.collect()) };
    Ok(cache.resolve(address).await?.0)
}

/// Connects to `HOST:PORT` by TCP.
pub(super) async fn connect(address: &str) -> io::Result<TcpStream> {
    let Some(cache) = CACHE.get() else { return TcpStream::connect(address).await };
    let (known, lookup) = cache.resolve(address).await?;
    // A host's former address may be silent, so that attempt ends when the lookup finds that it has moved.
    let moved = async {
        let port = known.first()?.port();
        let found = lookup?.wait_for(Lookup::is_done).await.ok()?.with_port(port).ok()?;
        known.iter().any(|old| !found.contains(old)).then_some(found)
    };
    tokio::select! {
        connected = TcpStream::connect(known.as_slice()) => connected,
        Some(found) = moved => TcpStream::connect(found.as_slice()).await,
    }
}

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

struct Resolver {
    look_up: Arc<LookUp>,
    refresh_after: Duration,
    hosts: Mutex<BTreeMap<String, watch::Receiver<Lookup>>>,
}

/// The latest lookup of a host.
struct Lookup {
    started: Instant,
    grace: Duration,
    ended: Option<Instant>,
    /// The result of the last lookup that succeeded.
    addresses: Vec<SocketAddr>,
    error: Option<io::Error>,
}

impl Lookup {
    fn is_done(&self) -> bool {
        self.ended.is_some()
    }

    fn remaining_grace(&self) -> Duration {
        self.grace.saturating_sub(self.started.elapsed())
    }

    fn finish(&mut self, found: io::Result<Vec<SocketAddr>>) {
        self.ended = Some(Instant::now());
        match found {
            Ok(addresses) => self.addresses = addresses,
            Err(error) => self.error = Some(error),
        }
    }

    fn with_port(&self, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Some(error) = &self.error
            && self.addresses.is_empty()
        {
            return Err(io::Error::new(error.kind(), error.to_string()));
        }
        let mut addresses = self.addresses.clone();
        for address in &mut addresses {
            address.set_port(port);
        }
        Ok(addresses)
    }
}

impl Resolver {
    fn new(
        refresh_after: Duration,
        look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self { look_up: Arc::new(look_up), refresh_after, hosts: Mutex::default() }
    }

    /// Also returns the lookup, which may still be in flight. An IP address needs none.
    async fn resolve(&self, address: &str) -> io::Result<(Vec<SocketAddr>, Option<watch::Receiver<Lookup>>)> {
        if let Ok(numeric) = address.parse::<SocketAddr>() {
            return Ok((vec![numeric], None));
        }
        let invalid = |why: &'static str| io::Error::new(io::ErrorKind::InvalidInput, why);
        let (host, port) = address.rsplit_once(':').ok_or_else(|| invalid("invalid socket address"))?;
        let port: u16 = port.parse().map_err(|_| invalid("invalid port value"))?;
        let mut lookup = self.refresh(host, Vec::new())?;
        let is_known = !lookup.borrow().addresses.is_empty();
        let grace = lookup.borrow().remaining_grace();
        if !is_known {
            drop(lookup.wait_for(Lookup::is_done).await);
        } else if !grace.is_zero() {
            drop(timeout(grace, lookup.wait_for(Lookup::is_done)).await);
        }
        let addresses = lookup.borrow().with_port(port)?;
        Ok((addresses, Some(lookup)))
    }

    /// Starts a lookup, unless the last one is recent or in flight. `addresses` count only for a new host.
    fn refresh(&self, host: &str, mut addresses: Vec<SocketAddr>) -> io::Result<watch::Receiver<Lookup>> {
        let mut hosts = self.hosts.lock().unwrap_or_else(PoisonError::into_inner);
        let mut grace = if addresses.is_empty() { GRACE } else { STALE_GRACE };
        if let Some(lookup) = hosts.get(host) {
            let last = lookup.borrow();
            if !last.is_done() || last.started.elapsed() < self.refresh_after {
                return Ok(lookup.clone());
            }
            addresses.clone_from(&last.addresses);
            if last.ended.is_some_and(|ended| ended.elapsed() >= STALE_AFTER) {
                grace = STALE_GRACE;
            }
        } else if hosts.len() >= MAX_HOSTS {
            let idle = hosts.iter().filter(|(_, lookup)| lookup.borrow().is_done());
            let oldest = idle.min_by_key(|(_, lookup)| lookup.borrow().started).map(|(host, _)| host.clone());
            let busy = || io::Error::other(format!("{MAX_HOSTS} name lookups are in flight: check the DNS server"));
            hosts.remove(&oldest.ok_or_else(busy)?);
        }
        let (sender, lookup) =
            watch::channel(Lookup { started: Instant::now(), grace, ended: None, addresses, error: None });
        let (look_up, name, result) = (Arc::clone(&self.look_up), host.to_owned(), sender.clone());
        let spawned = std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
            let found = look_up(&name);
            result.send_modify(|lookup| lookup.finish(found));
        });
        if let Err(error) = spawned {
            sender.send_modify(|lookup| lookup.finish(Err(error)));
        }
        hosts.insert(host.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn socket(host: u8, port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, host], port))]
    }

    #[tokio::test]
    async fn a_known_host_resolves_while_one_lookup_hangs_and_after_it_fails() {
        let (answer, answers) = mpsc::channel();
        let answers = Mutex::new(answers);
        let resolver =
            Resolver::new(Duration::ZERO, move |_| answers.lock().unwrap().recv().map_err(io::Error::other)?);
        answer.send(Err(io::Error::other("no such name"))).unwrap();
        assert_eq!(resolver.resolve("log:1").await.err().unwrap().to_string(), "no such name");

        // The first lookup outlives a dial that gives up.
        assert!(timeout(Duration::ZERO, resolver.resolve("log:1")).await.is_err());
        let mut lookup = resolver.refresh("log", Vec::new()).unwrap();
        for (result, host, dials) in
            [(Ok(socket(1, 0)), 1, 10), (Err(io::Error::other("timed out")), 1, 100), (Ok(socket(2, 0)), 2, 10)]
        {
            answer.send(result).unwrap();
            drop(lookup.wait_for(Lookup::is_done).await.unwrap());
            lookup = resolver.refresh("log", Vec::new()).unwrap();
            for port in 0..dials {
                let (found, used) = resolver.resolve(&format!("log:{port}")).await.unwrap();
                assert_eq!(found, socket(host, port));
                assert!(used.unwrap().same_channel(&lookup));
            }
        }
    }

    #[tokio::test]
    async fn the_cache_is_off_by_default() {
        assert!(resolve("localhost:1").await.unwrap()[0].ip().is_loopback());
        assert!(CACHE.get().is_none());
    }

    #[test]
    fn only_stale_addresses_get_the_long_grace() {
        let resolver = Resolver::new(Duration::ZERO, |_| Ok(socket(2, 0)));
        let started = Instant::now().checked_sub(STALE_AFTER).unwrap();
        for (ended, grace) in [(Instant::now(), GRACE), (started, STALE_GRACE)] {
            let last = Lookup { started, grace: GRACE, ended: Some(ended), addresses: socket(1, 0), error: None };
            resolver.hosts.lock().unwrap().insert("log".to_owned(), watch::channel(last).1);
            assert_eq!(resolver.refresh("log", Vec::new()).unwrap().borrow().grace, grace);
        }
    }

    #[tokio::test]
    async fn the_remembered_hosts_are_bounded() {
        let resolver = Resolver::new(Duration::ZERO, |_| Ok(socket(1, 0)));
        for host in 0..MAX_HOSTS + 10 {
            resolver.resolve(&format!("log{host}:1")).await.unwrap();
        }
        assert_eq!(resolver.hosts.lock().unwrap().len(), MAX_HOSTS);
    }

    #[tokio::test]
    async fn restored_addresses_count_only_if_the_lookup_fails() {
        for (found, expected) in [(None, 1), (Some(2), 2)] {
            let look_up = move |_: &str| found.map(|host| socket(host, 0)).ok_or_else(|| io::Error::other("timed out"));
            let resolver = Resolver::new(Duration::MAX, look_up);
            let mut lookup = resolver.refresh("log", socket(1, 0)).unwrap();
            assert_eq!(lookup.wait_for(Lookup::is_done).await.unwrap().grace, STALE_GRACE);
            assert_eq!(resolver.resolve("log:7").await.unwrap().0, socket(expected, 7));
        }
    }
}
