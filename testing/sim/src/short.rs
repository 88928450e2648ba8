//! Logs that come back without their end: a replica's process ends, and before it is started again the last entry,
//! some, or whole segments are gone from its area, though they were durable.
//!
//! It promises that the cluster must survive it: of each shard fewer replicas are short at a time than a view has
//! members at least, nothing else that is damaged has its only good copy there, and until a short one has everything
//! again nothing takes the others away. A store may refuse what is left, and then the right area is put back: somebody
//! had a copy.

use flexlog_storage_pm::inspect::{Depth, examine, list_entries};
use flexlog_storage_pm::ssd::Folder;

use crate::faults::Fault;
use crate::finale::JOIN_MICROS;
use crate::invariants::Checked;
use crate::net::{Endpoint, Stream};
use crate::world::{Action, World};

impl World {
    /// Whether some replica lacks what it had.
    pub(crate) fn is_short(&self) -> bool {
        self.history.ledgers.iter().any(|ledger| ledger.short.is_some())
    }

    /// A log that has all entries again may have lost their commit, after which its store discarded void records. Nobody
    /// could pull those until the entries commit again.
    fn may_lack_records(&self, at: usize) -> bool {
        let ledger = &self.history.ledgers[at];
        ledger.short.is_some() || self.member(at).is_some_and(|it| it.replica().commit().0 < ledger.commit_at_loss)
    }

    /// Whether this may happen while some replica lacks what it had: it takes nobody away who has it.
    pub(crate) fn spares_the_whole(fault: Fault) -> bool {
        use Fault::{ClaimAgain, LeaderDies, LogLosesEnd, LoseConnection, PositionsDie, Wait};
        matches!(fault, ClaimAgain | LeaderDies | LogLosesEnd | LoseConnection | PositionsDie | Wait)
    }

    /// While some replica lacks what it had, the others learn where their leader is, and hear from it, before time
    /// passes. One that does not would report to nobody, and be exchanged as lost.
    pub(crate) fn due_before_time_passes(&self, options: &[(Action, u64)]) -> Option<Action> {
        let mut actions = options.iter().map(|(action, _)| *action);
        let is_due = |action: &Action| {
            matches!(action, Action::Locate(Endpoint::Replica(_), _) | Action::Deliver(Stream::Link { .. }))
        };
        actions.find(is_due).filter(|_| self.is_short())
    }

    /// A replica goes down, and the end of its log is gone when it is back; perhaps the leader's process ends with it.
    pub(crate) fn log_loses_end(&mut self) -> Checked {
        let at = self.victim();
        let shard = self.history.home(at);
        let of = &self.shape.shards[shard];
        let others = of.replicas.iter().copied().filter(|other| *other != at);
        let short = others.clone().filter(|other| self.may_lack_records(*other)).count();
        let machine = &self.machines[at];
        let may = (short as u32) + 1 < of.min_view
            && self.history.ledgers[at].short.is_none()
            && self.history.of(at).view.contains(&at)
            && others.clone().all(|other| {
                let machine = &self.machines[other];
                let is_spare = machine.opened == 0 && !self.history.of(at).view.contains(&other);
                let is_well = machine.up().is_some() && !machine.armed && machine.still_until <= self.history.event;
                self.history.ledgers[other].rot.is_none() && (is_well || is_spare)
            })
            // One that is silent for long is taken for lost, too.
            && self.net.is_calm(self.history.event)
            && !(machine.armed || machine.aside.is_some() || self.has_broken_store());
        if !may || self.machines[at].up().is_none() {
            return Ok(());
        }
        let place = of.place;
        self.end_one(at, true)?;
        self.cut_log(at);
        self.machines[at].down_until = self.history.event + self.chooser.below(60);
        if self.chooser.one_in(2) {
            self.position_dies(place);
        }
        Ok(())
    }

    /// Trims everything. Once the records are freed, a log loses its end, and its replica is read as soon as it starts.
    pub(crate) fn lose_trims(&mut self) -> Checked {
        let at = self.victim();
        let shard = self.history.home(at);
        let color = self.outside().color_on(shard);
        self.move_records(shard, color)?;
        self.postpone_checkpoints(true);
        self.trim_everything();
        self.rest()?;
        self.wait(JOIN_MICROS)?;
        self.aiming.victim = Some(at);
        self.log_loses_end()?;
        self.postpone_checkpoints(false);
        self.heal();
        while self.member(at).is_none() {
            self.act(Action::Open(at))?;
        }
        self.read_at_once(at);
        self.resolve()?;
        self.join()
    }

    /// Some of the last entries of a replica's area are no more.
    pub(crate) fn cut_log(&mut self, at: usize) {
        let media = self.machines[at].media.clone();
        let ssd = self.machines[at].ssd.clone();
        let device = media.device();
        let report = examine(&device, "area", ssd.as_ref().map(|ssd| ssd as &dyn Folder), Depth::Contents);
        let mut starts: Vec<(u64, u32)> = Vec::new();
        let listed = list_entries(&device, &report, &mut |line| {
            starts.push((line.offset, line.at));
            true
        });
        let Some(segment_bytes) = report.identity.as_ref().map(|identity| identity.segment_bytes) else { return };
        if listed.is_err() || starts.is_empty() {
            return;
        }
        let last = starts.len() - 1;
        let segment = starts.iter().rposition(|(_, at)| *at == 0).unwrap_or_default();
        let first = match self.chooser.below(3) {
            0 => last,
            1 => last - self.chooser.below(last as u64 + 1).min(12) as usize,
            _ => segment,
        };
        let bytes = media.bytes();
        let mut lost = Vec::new();
        // All of the log behind that place, segment by segment.
        for (nth, (offset, at)) in starts.iter().enumerate().skip(first) {
            if nth == first || *at == 0 {
                let (from, len) = (*offset as usize, (segment_bytes - u64::from(*at)) as usize);
                lost.push((*offset, bytes[from..from + len].to_vec()));
                media.damage(*offset, &vec![0; len]);
            }
        }
        self.machines[at].lost = lost;
        self.history.ledgers[at].loses_end();
        self.history.ledgers[at].commit_at_loss = self.history.of(at).committed.len() as u64;
        let gone = starts.len() - first;
        self.record(|| format!("         the last {gone} entries of replica {at} are gone"));
    }
}
