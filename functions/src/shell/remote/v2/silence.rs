//! A stream on which the handler is silent.
//!
//! A frozen process looks like one whose event loop an effect blocks. Ending the request would repeat that effect, so
//! the silence is reported early, and is a failure only once no effect can be its cause.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use super::session::Session;
use crate::Retry;
use crate::shell::remote::endpoint::{Endpoint, TURN_TIMEOUT};

/// A keep-alive line without a reply for this long is reported.
const REPORT_AFTER: Duration = Duration::from_secs(15);
/// How long a process that responds again has to catch up with its streams.
const CATCH_UP: Duration = Duration::from_secs(2);

/// Sets or clears a note on the call.
pub(super) type Remark = Arc<dyn Fn(Option<String>) + Send + Sync>;

pub(super) struct Silence {
    endpoint: Arc<Endpoint>,
    remark: Option<Remark>,
    /// When the first keep-alive line without a reply was sent.
    since: Option<Instant>,
    is_reported: bool,
    /// Ends once the handler's process responds, or is gone.
    probe: Option<JoinSet<()>>,
}

impl Silence {
    pub fn new(endpoint: Arc<Endpoint>, remark: Option<Remark>) -> Self {
        Self { endpoint, remark, since: None, is_reported: false, probe: None }
    }

    pub fn on_keep_alive(&mut self, now: Instant) {
        let since = *self.since.get_or_insert(now);
        if now < since + REPORT_AFTER || std::mem::replace(&mut self.is_reported, true) {
            return;
        }
        let url = &self.endpoint.name;
        tracing::warn!(%url, "a handler does not respond: it is frozen, or an effect blocks its event loop");
        if let Some(remark) = &self.remark {
            remark(Some(format!("its handler at {url} does not respond: it is frozen, or an effect blocks it")));
        }
    }

    /// Returns whether the silence was reported.
    pub fn end(&mut self) -> bool {
        self.since = None;
        self.probe = None;
        if self.is_reported
            && let Some(remark) = &self.remark
        {
            remark(None);
        }
        std::mem::take(&mut self.is_reported)
    }

    /// Whether to give up on a turn that has had no reply for this long.
    pub fn has_timed_out(&mut self, session: &Session, waited: Duration) -> bool {
        if waited < TURN_TIMEOUT {
            return false;
        }
        // A handler that answers keep-alive lines is not blocked.
        if !self.is_reported || waited >= Retry::default().timeout {
            return true;
        }
        if session.has_attempts() {
            return false;
        }
        if !session.is_eager() {
            return true;
        }
        // A blocked process has started this turn's effects, or will. If it answers others, the stream has stalled.
        let probe = self.probe.get_or_insert_with(|| {
            let mut probe = JoinSet::new();
            probe.spawn(wait_while_blocked(Arc::clone(&self.endpoint)));
            probe
        });
        probe.try_join_next().is_some()
    }
}

impl Drop for Silence {
    fn drop(&mut self) {
        self.end();
    }
}

async fn wait_while_blocked(endpoint: Arc<Endpoint>) {
    while tokio::time::timeout(TURN_TIMEOUT / 2, super::describe(&endpoint)).await.is_err() {}
    tokio::time::sleep(CATCH_UP).await;
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::sync::{mpsc, oneshot};

    use super::super::messages::AttemptId;
    use super::super::session::Command;
    use super::*;
    use crate::shell::remote::endpoint::{Connector, Fault};
    use crate::shell::remote::outage::Outcome;

    fn session_with_attempt() -> (Session, oneshot::Receiver<Outcome>) {
        let mut session = Session::new(true, &[], mpsc::unbounded_channel().0.downgrade(), None);
        let (reply, outcome) = oneshot::channel();
        session.on_command(Command::Attempt { id: AttemptId { op: 0, number: 1 }, message: "{}".into(), reply });
        (session, outcome)
    }

    #[tokio::test]
    async fn a_silent_handler_is_reported_and_keeps_its_attempt() {
        let note = Arc::new(Mutex::new(None::<String>));
        let shared = Arc::clone(&note);
        let endpoint = Arc::new(Connector::default()).endpoint("http://127.0.0.1:9000/").unwrap();
        let mut silence = Silence::new(endpoint, Some(Arc::new(move |text| *shared.lock() = text)));
        let began = Instant::now();
        silence.on_keep_alive(began);
        assert_eq!(*note.lock(), None);
        silence.on_keep_alive(began + REPORT_AFTER);
        assert!(note.lock().as_ref().unwrap().contains("does not respond"));
        let (session, _) = session_with_attempt();
        assert!(!silence.has_timed_out(&session, 2 * TURN_TIMEOUT));
        assert!(silence.has_timed_out(&session, Retry::default().timeout));
        silence.end();
        assert_eq!(*note.lock(), None);
    }

    #[test]
    fn an_attempt_without_a_report_counts_unless_the_handler_is_stopping() {
        for is_stopping in [false, true] {
            let (mut session, mut outcome) = session_with_attempt();
            if is_stopping {
                session.on_line(r#"{"stopping":{}}"#).unwrap();
            }
            session.fail(&Fault::Interrupted("closed".to_owned()));
            assert_eq!(matches!(outcome.try_recv().unwrap(), Err(Fault::NotSent(_))), is_stopping);
        }
    }
}
