//! The network between all parties: plain loopback, or a delaying proxy in front of every listening socket.
//!
//! A server advertises its proxy's address, so each connection, from a client or from another server, passes through
//! exactly one proxy. All proxies run on one thread.

use std::cell::RefCell;
use std::time::Duration;

use crate::Outcome;
use crate::cluster::{Endpoint, free_addresses};
use crate::proxy::{Delay, Proxy};
use crate::worker::Worker;

/// It must outlive the servers that use its endpoints.
pub(super) enum Network {
    Direct,
    Delayed { delay: Delay, proxies: RefCell<Vec<Proxy>>, worker: Worker },
}

impl Network {
    pub(super) fn delayed(round_trip: Duration) -> Outcome<Self> {
        let delay = Delay { one_way: round_trip / 2, is_precise: true };
        Ok(Self::Delayed { delay, proxies: RefCell::default(), worker: Worker::idle("network")? })
    }

    /// Unused addresses for so many servers.
    pub(super) fn endpoints(&self, count: usize) -> Outcome<Vec<Endpoint>> {
        let endpoint = |listen: String| Ok(Endpoint { advertised: self.route_to(&listen)?, listen });
        free_addresses(count)?.into_iter().map(endpoint).collect()
    }

    /// The address at which others reach the server that listens at `listen`.
    pub(super) fn route_to(&self, listen: &str) -> Outcome<String> {
        let Self::Delayed { delay, proxies, worker } = self else { return Ok(listen.to_owned()) };
        // With port 0, the proxy could take the port of a server that does not listen yet.
        let address = free_addresses(1)?.concat();
        let listener = std::net::TcpListener::bind(&address)?;
        listener.set_nonblocking(true)?;
        let _runtime = worker.handle.enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        proxies.borrow_mut().push(Proxy::on(worker, listener, listen.parse()?, *delay)?);
        Ok(address)
    }
}
