//! A command's connection to the leader of one domain.

use std::sync::Arc;
use std::time::Duration;

use flexlog_edge::edge::{Config, End};
use flexlog_edge::primary::Status;
use flexlog_edge::{Input, Reply, Value};
use tokio::time::Instant;

use crate::Result;
use crate::edge::{Link, Primaries};
use crate::net::{AdminRequest, Details, Report, no_such_domain};

/// A deployment waits for its compilation, and perhaps for others before it. The primary bounds each of them.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a deletion whose answer was an error may take to show.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Session {
    domain: String,
    primaries: Primaries,
    link: Arc<Link>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.link.stop();
    }
}

impl Session {
    /// Fails if the domain does not exist.
    pub(super) async fn open(primaries: Primaries, domain: &str) -> Result<Self> {
        find(primaries.admin_request(&AdminRequest::Report).await?, domain)?;
        Ok(Self::start(primaries, domain, Config::default().call_timeout))
    }

    /// For calls that may wait for a compilation.
    pub(super) fn for_deployment(primaries: Primaries, domain: &str) -> Self {
        Self::start(primaries, domain, DEPLOY_TIMEOUT)
    }

    fn start(primaries: Primaries, domain: &str, call_timeout: Duration) -> Self {
        Self { domain: domain.to_owned(), link: Link::for_command(domain, primaries.clone(), call_timeout), primaries }
    }

    /// Returns the body of a successful reply. The error begins with the domain's name.
    pub(super) async fn call(&self, input: Input) -> Result<Value, String> {
        let end = tokio::select! {
            end = self.link.call_primary(input) => end,
            () = self.leader_is_lost() => End::Unknown,
        };
        let why = match end {
            End::Valid(Reply { status: 200, body, .. }) | End::Ran(Reply { status: 200, body, .. }) => return Ok(body),
            End::Valid(reply) | End::Ran(reply) => String::from_utf8_lossy(&reply.body).trim_end().to_owned(),
            _ if self.link.is_deleted() => no_such_domain(&self.domain),
            End::Busy => "the primary is busy, and nothing was written: try again".to_owned(),
            End::NoLeader => self.why_no_leader(),
            End::Unknown => {
                "the primary has not answered, and the command may have taken effect: run it again".to_owned()
            }
        };
        Err(format!("{}: {why}", self.domain))
    }

    /// The address at which the leader is reached.
    pub(super) async fn find_leader(&self) -> Result<String, String> {
        let deadline = Instant::now() + Config::default().leader_timeout;
        while Instant::now() < deadline {
            if let Some(address) = self.link.leader() {
                return Ok(address);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Err(format!("{}: {}", self.domain, self.why_no_leader()))
    }

    /// Asks the leader, since a standby may lag.
    pub(super) async fn details(&self) -> Result<Details, String> {
        let leader = Primaries { addresses: vec![self.find_leader().await?], ..self.primaries.clone() };
        let mut all = super::status::details(&leader).await.map_err(|why| format!("{}: {why}", self.domain))?;
        all.remove(&self.domain).ok_or_else(|| no_such_domain(&self.domain))
    }

    fn why_no_leader(&self) -> String {
        self.link.last_error().unwrap_or_else(|| "no primary leads it: see `flexlog-edge status`".to_owned())
    }

    /// Completes once there has been no leader for as long as an ordinary call may take.
    async fn leader_is_lost(&self) {
        let mut seconds_without = 0;
        while seconds_without < Config::default().call_timeout.as_secs() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            seconds_without = if self.link.is_connected() { 0 } else { seconds_without + 1 };
        }
    }
}

/// Whether a primary soon confirms that the domain does not exist.
pub(super) async fn confirm_deletion(primaries: Primaries, domain: &str) -> bool {
    let session = Session::start(primaries, domain, DELETION_TIMEOUT);
    tokio::time::timeout(DELETION_TIMEOUT, session.link.deleted()).await.is_ok()
}

/// The status of a domain, or `None` while it is being loaded.
pub(super) fn find(report: Report, name: &str) -> Result<Option<Status>> {
    let found = report.domains.into_iter().find(|domain| domain.name == name);
    Ok(found.ok_or_else(|| no_such_domain(name))?.status)
}
