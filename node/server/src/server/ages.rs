//! Copies retention samples between the members of a shard, so that records keep their ages as members come and go.
//!
//! A member asks each other member once after either has joined the view, and after its own start. Samples travel as
//! [`Age`]s, so the clocks need not agree. A failure only keeps records longer, and the request is repeated.

use std::collections::BTreeMap;
use std::error::Error;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_admin::control::Control;
use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::net::ClientConnection;
use flexlog_protocol::{Color, ReplicaId};
use flexlog_replica::Replica;
use futures::future::join_all;
use tokio::time::timeout;

use super::catalog::Catalog;
use super::dialer::{DIAL_TIMEOUT, Dialer};
use super::driver::{Driver, ticks};
use super::mode::Mode;
use super::retention::RetentionTask;
use crate::logging;
use crate::retention::Age;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The delay before a member that is unreachable is asked again.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The most colors in one reply.
const PAGE_COLORS: usize = 64;

/// The samples of some colors, in ascending order.
type Page = Vec<(Color, Vec<Age>)>;

/// The samples of the colors that follow `after`.
pub(super) fn page(retention: &RetentionTask, after: Option<Color>) -> Page {
    retention.enforcer().ages(after).take(PAGE_COLORS).collect()
}

/// The task that asks the other members.
pub(super) struct Collector {
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    retention: Rc<RetentionTask>,
}

impl Collector {
    pub(super) fn new(
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        retention: &Rc<RetentionTask>,
    ) -> Self {
        Self {
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            retention: Rc::clone(retention),
        }
    }

    /// Runs for the lifetime of a server that has one replica.
    pub(super) async fn run(self) {
        let Some(((own, shard), dialer)) = self.mode.replica().zip(self.mode.dialer()) else { return };
        // The members that were asked, each with the time of its retry if that failed.
        let mut asked: BTreeMap<ReplicaId, Option<Instant>> = BTreeMap::new();
        let mut checks = ticks(CHECK_EVERY);
        loop {
            checks.tick().await;
            if self.driver.engine().replicas().any(Replica::is_outside) {
                asked.clear();
            }
            if self.driver.engine().current_member().is_none() || self.retention.enforcer().is_idle() {
                continue;
            }
            if self.retention.enforcer().is_held() {
                continue;
            }
            let Some(info) = self.catalog.shard_info(shard) else { continue };
            asked.retain(|member, retry| {
                info.view.members.contains(member) && retry.is_none_or(|at| Instant::now() < at)
            });
            let members = info.view.members.into_iter().zip(info.addresses);
            let due = members.filter(|(member, _)| *member != own && !asked.contains_key(member));
            let collector = &self;
            let ask = |(member, address): (ReplicaId, String)| async move {
                let Err(error) = collector.copy(dialer, &address).await else { return (member, None) };
                logging::debug!(%member, %error, "cannot copy the member's retention samples now; will retry");
                (member, Some(Instant::now() + RETRY_AFTER))
            };
            let outcomes = join_all(due.map(ask)).await;
            asked.extend(outcomes);
        }
    }

    /// Merges the samples of the member at `address` into this server's.
    async fn copy(&self, dialer: &Dialer, address: &str) -> Result<(), Box<dyn Error>> {
        let mut connection = timeout(DIAL_TIMEOUT, dialer.dial(address)).await??;
        let mut after = None;
        loop {
            let page = timeout(RETRY_AFTER, read_page(&mut connection, after)).await??;
            let last = page.last().map(|(color, _)| *color);
            if last <= after {
                break;
            }
            after = last;
            let received = self.retention.enforcer().now();
            for (color, ages) in page {
                self.retention.enforcer().adopt(&mut self.driver.engine_mut(), received, color, &ages);
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

async fn read_page(connection: &mut ClientConnection, after: Option<Color>) -> Result<Page, Box<dyn Error>> {
    let json = Control::Ages { after }.encode();
    connection.sender.send(&mut vec![Request::Operation { id: 1, json }]).await?;
    let mut answers = Vec::new();
    while connection.receiver.recv(&mut answers).await? {
        for answer in answers.drain(..) {
            match answer {
                Answer::Aux { value: Some(page), .. } => return Ok(serde_json::from_slice(&page)?),
                Answer::Failed { why, .. } => return Err(why.to_string().into()),
                _ => {}
            }
        }
    }
    Err("the member closed the connection".into())
}
