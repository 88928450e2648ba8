//! Model clients that append to several colors at once, as the design says: the parts, each on condition of one
//! decision; then the decision, once all of them are acknowledged; then every color notes it; then it is forgotten.
//! Between any two steps one may stop for long, or for good, and leave the rest to the reader that meets it.

use flexlog_protocol::api::Answer;
use flexlog_protocol::{Color, Condition, Note, Token};
use flexlog_replica::ConnId;

use crate::client::{Client, Outside, Wish};
use crate::history::History;
use crate::invariants::Checked;
use crate::noting::Notes;
use crate::shape::{shard_id, shard_of};

/// The most colors of one append.
const MOST: u64 = 3;

/// How far an append is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Parts are appended one after another, and waited for.
    Appending,
    /// It is to be noted whether they count.
    Deciding,
    /// The colors are to note what was decided.
    Resolving(bool),
    Forgetting,
}

/// An append under way.
#[derive(Clone, Debug)]
struct Multi {
    decision: Token,
    colors: Vec<(Color, usize)>,
    parts: Vec<Token>,
    step: Step,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Initiator {
    pub(crate) conn: Option<ConnId>,
    /// Which of the clients append for it, by shard.
    hands: Vec<usize>,
    decisions: u64,
    multi: Option<Multi>,
    notes: Notes,
    still_until: u64,
    /// It never stops in between.
    pub(crate) is_steady: bool,
    /// It begins nothing more.
    pub(crate) ends: bool,
}

/// How far an append is, for those who watch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Appending,
    /// All parts are acknowledged, and nobody was asked to decide.
    Ready,
    Deciding,
    /// Its client knows what was decided.
    Decided,
}

impl Initiator {
    /// One for which these clients append, the first of them at the first shard.
    pub(crate) fn new(hands: Vec<usize>) -> Self {
        Self { hands, ..Self::default() }
    }

    /// Whether something is under way.
    pub(crate) fn waits(&self) -> bool {
        self.multi.is_some()
    }

    /// Human-readable.
    pub(crate) fn state(&self) -> String {
        format!("{:?}, notes: {:?}", self.multi, self.notes)
    }

    /// The decision of the append under way, and how far that is.
    pub(crate) fn progress(&self, history: &History) -> Option<(Token, Phase)> {
        let multi = self.multi.as_ref()?;
        let all = multi.parts.len() == multi.colors.len();
        let phase = match multi.step {
            Step::Appending if all && multi.parts.iter().all(|part| history.is_acknowledged(*part)) => Phase::Ready,
            Step::Appending => Phase::Appending,
            Step::Deciding => Phase::Deciding,
            Step::Resolving(_) | Step::Forgetting => Phase::Decided,
        };
        Some((multi.decision, phase))
    }

    /// Does one thing: by itself, or by one of its clients. Returns which of them, if any, and its wish.
    pub(crate) fn act(&mut self, clients: &mut [Client], world: &mut Outside<'_>) -> (Option<usize>, Wish) {
        let nothing = (None, Wish::Nothing);
        let Some(conn) = self.conn else { return (None, Wish::Connect) };
        let event = world.history.event;
        if !self.is_steady {
            if self.still_until > event {
                return nothing;
            }
            // A function instance often exits as soon as it knows of its commit.
            let has_committed = self.multi.as_ref().is_some_and(|multi| multi.step == Step::Resolving(true));
            match world.chooser.below(if has_committed { 8 } else { 60 }) {
                // It is gone, and another one takes its place.
                0 => {
                    self.multi = None;
                    self.notes.forget_all();
                    return (None, Wish::Disconnect);
                }
                1 => self.still_until = event + world.chooser.between(50, 1000),
                _ => {}
            }
        }
        let Some(multi) = &mut self.multi else {
            return if self.ends { nothing } else { self.begin(clients, world) };
        };
        match multi.step {
            Step::Appending => {
                // Each part is sent by the client that has a session at its shard.
                if let Some((color, shard)) = multi.colors.get(multi.parts.len()).copied() {
                    let hand = self.hands[shard];
                    let condition = Condition::Decided(multi.decision);
                    match clients[hand].append_one(color, condition, world) {
                        Some(part) => multi.parts.push(part),
                        None => return (Some(hand), clients[hand].keep_on(world)),
                    }
                    return nothing;
                }
                let is_open = |part: &&Token| !world.history.is_acknowledged(**part);
                let Some(open) = multi.parts.iter().find(is_open).copied() else {
                    self.decide(true, world);
                    return nothing;
                };
                let hand = self.hands[shard_of(open.shard)];
                // It may never know what became of a part: then nothing counts.
                if !clients[hand].waits_for(open) || (!self.is_steady && world.chooser.one_in(40)) {
                    // Nobody will ever say that they do, so it need not be decided either.
                    if world.chooser.one_in(2) {
                        self.resolve(false)
                    } else {
                        self.decide(false, world)
                    }
                    return nothing;
                }
                (Some(hand), clients[hand].keep_on(world))
            }
            Step::Deciding | Step::Resolving(_) | Step::Forgetting => {
                if self.is_steady || world.chooser.one_in(3) {
                    self.notes.ask(conn, world);
                }
                nothing
            }
        }
    }

    /// Begins an append to some colors that are on one shard each; two parts may be of one color.
    fn begin(&mut self, clients: &mut [Client], world: &mut Outside<'_>) -> (Option<usize>, Wish) {
        // It has no clients for shards that were added later.
        let narrow = world.shape.colors.iter().filter(|(color, on)| !color.is_wide() && on[0] < self.hands.len());
        let narrow: Vec<(Color, usize)> = narrow.map(|(color, on)| (*color, on[0])).collect();
        if narrow.is_empty() {
            return (None, Wish::Nothing);
        }
        let shard = world.chooser.index(self.hands.len());
        let hand = self.hands[shard];
        let Some(session) = clients[hand].session() else { return (Some(hand), clients[hand].keep_on(world)) };
        let count = world.chooser.between(2, MOST);
        let colors = (0..count).map(|_| world.chooser.pick(&narrow)).collect();
        self.decisions += 1;
        let decision = Token { shard: shard_id(shard), session, seq: self.decisions };
        self.multi = Some(Multi { decision, colors, parts: Vec::new(), step: Step::Appending });
        (None, Wish::Nothing)
    }

    fn decide(&mut self, commit: bool, world: &Outside<'_>) {
        let Some(multi) = &mut self.multi else { return };
        let decision = multi.decision;
        multi.step = Step::Deciding;
        debug_assert!(!commit || multi.parts.iter().all(|part| world.history.is_acknowledged(*part)));
        self.notes.want(Note::Decide { decision, commit }, shard_of(decision.shard));
    }

    /// The colors are to note what stands.
    fn resolve(&mut self, commit: bool) {
        let Some(multi) = &mut self.multi else { return };
        multi.step = Step::Resolving(commit);
        for (color, shard) in &multi.colors {
            self.notes.want(Note::Resolve { color: *color, decision: multi.decision, commit }, *shard);
        }
    }

    /// Takes an answer of a member.
    pub(crate) fn answer(&mut self, answer: &Answer, history: &mut History) -> Checked {
        let Some(commit) = self.notes.answer(answer, history)? else {
            // The commit of a closed session may be forgotten, and then its outcome stays unknown.
            let is_late = |multi: &mut Multi| multi.step == Step::Deciding && history.is_closed(multi.decision);
            if matches!(answer, Answer::Failed { .. }) && self.multi.take_if(is_late).is_some() {
                self.notes.forget_all();
            }
            return Ok(());
        };
        let Some(multi) = &mut self.multi else { return Ok(()) };
        let decision = multi.decision;
        match multi.step {
            Step::Deciding => self.resolve(commit),
            // That they do not count is forgotten with the session: a part may be on its way still.
            Step::Resolving(true) if self.notes.open() == 0 => {
                multi.step = Step::Forgetting;
                self.notes.want(Note::Forget { decision }, shard_of(decision.shard));
            }
            Step::Resolving(false) | Step::Forgetting if self.notes.open() == 0 => self.multi = None,
            _ => {}
        }
        Ok(())
    }
}
