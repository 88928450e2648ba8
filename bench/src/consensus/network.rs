//! The network between all parties: plain loopback, or a delaying proxy in front of every listening socket.
//!
//! A server advertises its proxy's address, so each connection, from a client or from another server, passes through
//! exactly one proxy. All proxies run on one thread.

use std::cell::RefCell;
use std::time::Duration;

use flexlog_testkit::proxy::{Delay, Proxy};
use flexlog_testkit::{Endpoint, free_addresses};

use super::impairment::Links;
use crate::Outcome;
use crate::worker::Worker;

/// It must outlive the servers that use its endpoints.
pub(super) enum Network {
    Direct,
    Delayed { delay: Delay, proxies: RefCell<Vec<Proxy>>, worker: Worker },
    Impairable { links: Links, proxies: RefCell<Vec<Proxy>>, worker: Worker },
}

impl Network {
    pub(super) fn delayed(round_trip: Duration) -> Outcome<Self> {
        let delay = Delay { round_trip, is_precise: true };
        Ok(Self::Delayed { delay, proxies: RefCell::default(), worker: Worker::idle("network")? })
    }

    pub(super) fn impairable(links: &Links) -> Outcome<Self> {
        Ok(Self::Impairable { links: links.clone(), proxies: RefCell::default(), worker: Worker::idle("network")? })
    }

    /// Unused addresses for so many servers.
    pub(super) fn endpoints(&self, count: usize) -> Outcome<Vec<Endpoint>> {
        let endpoint = |listen: String| Ok(Endpoint { advertised: self.route_to(&listen)?, listen });
        free_addresses(count).into_iter().map(endpoint).collect()
    }

    /// The address at which others reach the server that listens at `listen`.
    pub(super) fn route_to(&self, listen: &str) -> Outcome<String> {
        let (proxy, proxies) = match self {
            Self::Direct => return Ok(listen.to_owned()),
            Self::Delayed { delay, proxies, worker } => {
                (Proxy::delaying(&worker.handle, listen.parse()?, *delay)?, proxies)
            }
            Self::Impairable { links, proxies, worker } => {
                let links = links.clone();
                (Proxy::delaying_each(&worker.handle, listen.parse()?, move |ports| links.delay(ports))?, proxies)
            }
        };
        let address = proxy.address.to_string();
        proxies.borrow_mut().push(proxy);
        Ok(address)
    }
}
