//! Reclaims the space of deleted colors: trims all their records and forgets their tags, as a client would.
//!
//! It has no persistent state. The tombstones are in the metadata and the remains of a color are in the shard log, so
//! it finds its work again after a restart. Every replica runs it, because any of them may be the only survivor.

use std::time::Duration;

use flexlog_protocol::api::SpentTags;
use flexlog_protocol::transfer::{Command, Phase, PhaseChange};
use flexlog_protocol::{Color, Lsn, Note, Time};
use flexlog_replica::{Miss, Replica};

use super::{Host, Job, JobError, JobRequest, Scope, Settings, call_all};

/// The name for [`JobState::wake`](super::JobState::wake), after a deletion.
pub const NAME: &str = "deleted-records";
/// The interval between batches while any remain, and between checks of all deleted colors.
const BATCH_EVERY: Duration = Duration::from_millis(50);
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// The most requests in a batch: a quarter of the notes that a member can queue.
const MAX_REQUESTS: usize = 1024;
/// The most colors that one turn checks.
const MAX_CHECKS: usize = 4096;

/// The job.
#[derive(Debug, Default)]
pub struct Reaper {
    /// When all deleted colors are checked next, unless the member's commit is still this one.
    next_check: (Time, Lsn),
}

impl<H: Host> Job<H> for Reaper {
    const NAME: &'static str = NAME;
    const SCOPE: Scope = Scope::EachMember;

    async fn turn(&mut self, host: &H) -> Result<Duration, JobError> {
        let settings = &host.state().settings;
        let requests = host.engine().current_member().map(|it| self.plan(it, &mut settings.borrow_mut(), host.now()));
        call_all(host, requests.unwrap_or_default()).await?;
        if settings.borrow().unreaped.is_empty() {
            return Ok(CHECK_EVERY);
        }
        // Deletions do not end this pause, so that they form batches.
        host.sleep(BATCH_EVERY).await;
        Ok(Duration::ZERO)
    }
}

impl Reaper {
    fn plan(&mut self, member: &Replica, settings: &mut Settings, now: Time) -> Vec<JobRequest> {
        // An append that was staged before the deletion may get its numbers much later.
        if self.next_check.0 <= now && self.next_check.1 != member.commit() && settings.unreaped.is_empty() {
            self.next_check = (now.after(CHECK_EVERY.as_micros() as u64), member.commit());
            settings.unreaped.clone_from(&settings.deleted);
        }
        let mut requests = Vec::new();
        for color in Vec::from_iter(settings.unreaped.iter().copied().take(MAX_CHECKS)) {
            let Ok(steps) = next_steps(member, color) else { continue };
            if steps.is_empty() {
                settings.unreaped.remove(&color);
            }
            requests.extend(steps.into_iter().take(MAX_REQUESTS - requests.len()));
            if requests.len() == MAX_REQUESTS {
                break;
            }
        }
        requests
    }
}

/// The next requests that remove a color's remains from a member.
fn next_steps(member: &Replica, color: Color) -> Result<Vec<JobRequest>, Miss> {
    match member.phase(color) {
        Phase::Open => {}
        Phase::Dropped if member.last_number(color) <= member.trim_point(color) => return Ok(Vec::new()),
        Phase::Importing | Phase::Closing | Phase::Closed | Phase::Dropped => {
            let change = PhaseChange { color, attempt: 0, phase: Phase::Dropped };
            return Ok(vec![JobRequest::Command(Command::Enter(change))]);
        }
    }
    if let Some(upto) = member.last_number(color).filter(|last| Some(*last) > member.trim_point(color)) {
        return Ok(vec![JobRequest::Trim { color, upto }]);
    }
    let SpentTags { point: upto, tags } = member.spent_tags(color)?;
    let forget = |tag| JobRequest::Note(Note::TrimTag { color, tag, upto, forget: true });
    Ok(tags.into_iter().map(forget).collect())
}
