//! Keeps the [time](flexlog_protocol::ages) of a shard without appends in its log, and hands
//! [provisional ages](super::Timeline) to the log.

use std::time::Duration;

use flexlog_protocol::ages::{CLOCK_LEVEL, ShardTime};
use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::transfer::Command;
use flexlog_protocol::{Color, limit};

use super::{Host, Job, JobError, JobRequest, Scope, Timeline, call_all};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The most time that an idle shard loses when its leader changes, in milliseconds.
const READ_EVERY_MILLIS: u64 = 10_000;
/// The most colors that one turn stamps, and the most whose ages it sends.
const MAX_STAMPED: usize = 1024;
const MAX_SENT: usize = 128;
const SEND_EVERY: Duration = Duration::from_millis(10);

/// Has the leader read its clock while it has no other reason to.
#[derive(Debug, Default)]
pub struct Clock;

impl<H: Host> Job<H> for Clock {
    const NAME: &'static str = "clock";
    const SCOPE: Scope = Scope::FirstMember;

    async fn turn(&mut self, host: &H) -> Result<Duration, JobError> {
        let clock = host.engine().current_member().map(flexlog_replica::Replica::clock);
        let is_stale = |at: flexlog_protocol::Time| at.after(limit!(READ_EVERY_MILLIS) * 1000) <= host.now();
        if host.level() >= CLOCK_LEVEL && clock.is_some_and(|clock| clock.applied_at.is_none_or(is_stale)) {
            call_all(host, vec![JobRequest::Command(Command::ReadClock(host.random() as u64))]).await?;
        }
        Ok(CHECK_EVERY)
    }
}

/// A time that nothing before this call is later than.
///
/// # Errors
/// The shard does not commit.
pub(super) async fn latest_time(host: &impl Host) -> Result<ShardTime, Failure> {
    let no_clock = || Failure::NotReady("the shard's leader does not keep time yet: see `flexlog status`".to_owned());
    if Timeline::is_provisional(host.engine().current_member().ok_or_else(no_clock)?) {
        return Ok(Timeline::provisional_time(host.now()) + 1);
    }
    command_all(host, vec![Command::ReadClock(host.random() as u64)]).await?;
    host.engine().current_member().and_then(|member| member.clock().latest()).ok_or_else(no_clock)
}

/// Commits commands that need the leader's clock.
pub(super) async fn command_all(host: &impl Host, commands: Vec<Command>) -> Result<(), Failure> {
    let answers = call_all(host, commands.into_iter().map(JobRequest::Command).collect()).await?;
    if answers.iter().any(|answer| matches!(answer, Answer::Noted { commit: false, .. })) {
        return Err(Failure::NotReady("the shard's leader does not keep time yet: see `flexlog status`".to_owned()));
    }
    Ok(())
}

/// Stamps the colors that have settings until the log has a time, and then sends all provisional ages there.
#[derive(Debug, Default)]
pub struct ProvisionalAges {
    next: Color,
}

impl ProvisionalAges {
    fn stamp_some(&mut self, host: &impl Host, member: &flexlog_replica::Replica) {
        let settings = host.state().settings.borrow();
        let mut timeline = host.state().timeline.borrow_mut();
        let mut colors = settings.iter_from(self.next).map(|(color, _)| color);
        for color in colors.by_ref().take(MAX_STAMPED) {
            timeline.ages(member, host.now(), color);
        }
        self.next = colors.next().unwrap_or_default();
    }
}

impl<H: Host> Job<H> for ProvisionalAges {
    const NAME: &'static str = "provisional-ages";
    const SCOPE: Scope = Scope::EachMember;

    async fn turn(&mut self, host: &H) -> Result<Duration, JobError> {
        match host.engine().current_member() {
            Some(member) if Timeline::is_provisional(member) => {
                self.stamp_some(host, member);
                return Ok(CHECK_EVERY);
            }
            Some(_) => {}
            None => return Ok(CHECK_EVERY),
        }
        let (mut colors, mut commands) = (Vec::new(), Vec::new());
        for (&color, ages) in host.state().timeline.borrow().provisional.iter().take(MAX_SENT) {
            let ages = ages.export(Timeline::provisional_time(host.now()));
            commands.extend(ages.chunks(Command::MAX_AGES).map(|ages| Command::SetAges { color, ages: ages.to_vec() }));
            colors.push(color);
        }
        command_all(host, commands).await?;
        let mut timeline = host.state().timeline.borrow_mut();
        for color in &colors {
            timeline.provisional.remove(color);
        }
        // The log's time never ends, so nothing is left to do after that.
        Ok(if timeline.provisional.is_empty() { Duration::from_hours(1) } else { SEND_EVERY })
    }
}
