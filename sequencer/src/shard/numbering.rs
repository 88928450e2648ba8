//! Turns complete tokens into entries: it requests numbers, and tracks each color's numbers, holes, epoch ends and
//! trims.
//!
//! It relies on the parent to send a grant before any tail that counts it. It promises that every granted number is
//! written, for its token or as a hole, that a narrow color's numbers have no gaps, and that the end of an epoch is
//! written before the numbers of a later one (I6).

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::peer::{ColorEnd, Range, Staged, ToParent};
use flexlog_protocol::transfer::{Finish, Placement};
use flexlog_protocol::{Assign, Body, Color, Epoch, Lsn, Position, SeqNum, Token, visit};
use rustc_hash::FxHashMap;

use super::log::ShardLog;
use super::recovery::{extend, unnumbered};
use super::tokens::Tokens;
use crate::requests::Requests;

#[derive(Debug)]
pub(super) struct Numbering {
    /// The colors that are [loaded](super::leading), with the narrow ones in the order of their loading.
    colors: FxHashMap<Color, ColorState>,
    pub(super) by_age: VecDeque<Color>,
    /// For each owner, the latest epoch of the other colors. Empty if the cluster's level allows no such colors.
    summaries: BTreeMap<Position, Epoch>,
    pub(super) requests: Requests<Token>,
    /// The highest trim of each color that has no entry yet.
    trims: BTreeMap<Color, SeqNum>,
    /// Stable marks of wide colors that have not been sent to the members.
    unsent_stable: BTreeMap<Color, SeqNum>,
}

#[derive(Debug)]
struct ColorState {
    /// The end of the color's numbers in this log.
    known: ColorEnd,
    /// For a wide color: the exclusive end of this shard's committed numbers.
    settled: SeqNum,
    /// The last `EpochEnd` written in this incarnation: the epoch that it leads to, and its LSN.
    end_entry: Option<(Epoch, Lsn)>,
    /// The LSN of the last recovered or imported entry. A replica below it would take their numbers for holes.
    inherited_upto: Lsn,
    /// The highest trim written in this incarnation.
    trimmed: Option<SeqNum>,
    /// It was loaded without numbers, and nothing was requested since.
    is_untouched: bool,
}

impl Numbering {
    pub(super) fn new(recovered: Vec<ColorEnd>, inherited_upto: Lsn) -> Self {
        let (summaries, colors): (Vec<_>, Vec<_>) = recovered.into_iter().partition(|end| end.color.is_summary());
        let mut numbering = Self {
            colors: FxHashMap::default(),
            by_age: VecDeque::new(),
            summaries: summaries.iter().map(|summary| (summary.color.owner(), summary.latest())).collect(),
            requests: Requests::new(),
            trims: BTreeMap::new(),
            unsent_stable: BTreeMap::new(),
        };
        colors.into_iter().for_each(|known| numbering.load(known.color, Some(known), inherited_upto));
        numbering
    }

    fn color(&mut self, color: Color) -> &mut ColorState {
        let state = self.colors.entry(color).or_insert_with(|| {
            self.by_age.extend((!color.is_wide() && !self.summaries.is_empty()).then_some(color));
            ColorState::new(unnumbered(color))
        });
        state.is_untouched = false;
        state
    }

    pub(super) fn has(&self, color: Color) -> bool {
        self.colors.contains_key(&color)
    }

    /// Adds a color, none of whose entries is above `inherited_upto`.
    pub(super) fn load(&mut self, color: Color, known: Option<ColorEnd>, inherited_upto: Lsn) {
        visit!(1);
        let is_untouched = known.is_none();
        let known = known.unwrap_or(unnumbered(color));
        *self.color(color) = ColorState { inherited_upto, is_untouched, ..ColorState::new(known) };
    }

    /// Adds a color without numbers, if colors may be evicted.
    pub(super) fn load_unnumbered(&mut self, color: Color) {
        if !self.summaries.is_empty() {
            self.load(color, None, Lsn(0));
        }
    }

    /// Drops the state of a narrow color that nothing waits for.
    pub(super) fn evict(&mut self, color: Color) {
        if let Some(state) = self.colors.remove(&color) {
            let latest = self.summaries.entry(color.owner()).or_default();
            *latest = state.known.latest().max(*latest);
        }
    }

    /// The colors of the requests and the unwritten trims.
    pub(super) fn colors_in_use(&self) -> impl Iterator<Item = Color> {
        self.requests.colors().chain(self.trims.keys().copied())
    }

    /// Queues complete tokens for the next request.
    pub(super) fn enqueue(&mut self, complete: &[Staged]) {
        for run in complete.chunk_by(|one, next| one.color == next.color) {
            self.follow(run[0].color);
            self.requests.push(run[0].color, run.iter().map(|staged| (staged.token, staged.records)));
        }
    }

    /// Writes the granted numbers for the tokens of their request; one whose session was closed meanwhile leaves a
    /// hole. Returns whether the grant is for the color's oldest request.
    pub(super) fn assign(
        &mut self,
        log: &mut ShardLog,
        tokens: &mut Tokens,
        color: Color,
        batch: u64,
        granted: Range,
        ends: Option<SeqNum>,
    ) -> bool {
        // Only an owner from before the color's import grants in an epoch below the color's end, and no client should
        // know the color while that owner lives.
        if granted.first.epoch() < self.end(color).epoch() {
            return false;
        }
        let Some(parts) = self.requests.split(color, batch, granted) else { return false };
        let state = self.color(color);
        state.end_epoch(log, ends, granted.first.epoch());
        let mut hole = state.lost_below(granted.first);
        for (token, range) in parts {
            if tokens.note_entry(token) {
                state.write_hole(log, hole.take());
                log.assign(Assign::one(token, color, range.first, range.count));
            } else {
                hole.get_or_insert(Range { count: 0, ..range }).count += range.count;
            }
        }
        state.write_hole(log, hole);
        extend(&mut state.known, granted);
        true
    }

    /// Brings the log up to a tail from the owner, and returns the LSN that a member needs before it may use that tail.
    /// Numbers below it that were never granted here are lost; without a hole, readers would wait for the next append.
    pub(super) fn advance_to(&mut self, log: &mut ShardLog, color: Color, tail: SeqNum, ends: Option<SeqNum>) -> Lsn {
        let state = self.color(color);
        state.end_epoch(log, ends, tail.epoch());
        if tail.counter() == 0 && !color.is_wide() {
            // No later owner may grant numbers below an epoch that readers know of.
            state.known.stable = tail;
        }
        let lost = state.lost_below(tail);
        lost.inspect(|lost| extend(&mut state.known, *lost));
        state.write_hole(log, lost).or(state.end_entry.map(|(_, lsn)| lsn)).unwrap_or(state.inherited_upto)
    }

    /// Each loaded color's end, including all grants so far, and summaries of the others: the answer to a seal.
    pub(super) fn ends(&self) -> Vec<ColorEnd> {
        visit!(self.colors.len());
        let mut ends: Vec<_> = self.colors.values().map(|state| state.known.clone()).collect();
        for end in ends.iter_mut().filter(|end| !end.color.is_wide() && end.stable.epoch() <= end.end.epoch()) {
            end.stable = SeqNum::MIN;
        }
        ends.extend(self.summaries.iter().map(|(owner, latest)| ColorEnd::summary(*owner, *latest)));
        ends.retain(|end| end.color.is_wide() || end.end.max(end.stable) > SeqNum::MIN);
        ends.sort_unstable_by_key(|end| end.color);
        ends
    }

    /// Discards all state of a dropped color.
    pub(super) fn forget(&mut self, color: Color) {
        self.colors.remove(&color);
        self.trims.remove(&color);
        self.unsent_stable.remove(&color);
    }

    // ---- imports ----

    /// The exclusive end of a color's numbers in this log.
    pub(super) fn end(&self, color: Color) -> SeqNum {
        self.colors.get(&color).map_or(SeqNum::MIN, |state| state.known.end)
    }

    /// Whether this leader knows of no request or entry for the color.
    pub(super) fn is_untouched(&self, color: Color) -> bool {
        self.colors.get(&color).is_none_or(|state| state.is_untouched)
    }

    /// Whether the epoch of a color's last number has its end in this log.
    pub(super) fn is_ended(&self, color: Color) -> bool {
        self.colors.get(&color).is_some_and(|state| state.known.closed)
    }

    /// Whether a placement continues at the color's end. An epoch end may have outlived the entries that it was written
    /// for: a narrow color is then stable up to the next epoch, and a wide one was about to be finished.
    pub(super) fn may_import(&self, color: Color, Placement { after, first }: Placement) -> bool {
        let is_free = |known: &ColorEnd| first >= known.stable && !(color.is_wide() && known.closed);
        after == self.end(color) && first >= after && self.colors.get(&color).is_none_or(|state| is_free(&state.known))
    }

    /// Assigns imported numbers to a token. They must have passed [the import check](Self::may_import).
    pub(super) fn import(&mut self, log: &mut ShardLog, token: Token, color: Color, numbers: Range) {
        let state = self.color(color);
        let end = state.known.end;
        let next = numbers.first.epoch();
        if !color.is_wide() && end > SeqNum::MIN && end.epoch() < next {
            log.append(Body::EpochEnd { color, end, next });
        }
        state.write_hole(log, state.lost_below(numbers.first));
        log.assign(Assign::one(token, color, numbers.first, numbers.count));
        state.known.end = numbers.end();
        state.known.closed = false;
    }

    /// Ends the last epoch of an imported color, so that its owner need not know of it.
    pub(super) fn finish_import(&mut self, log: &mut ShardLog, Finish { color, end, next, trim, .. }: Finish) {
        let state = self.color(color);
        // A recovery during the import has taken these for grants. No position would pass their settlement on.
        state.known.own.clear();
        if end > SeqNum::MIN {
            state.inherited_upto = log.append(Body::EpochEnd { color, end, next });
            state.known.end = end;
            state.known.closed = true;
        }
        if let Some(upto) = trim {
            log.append(Body::Trim { color, upto });
        }
    }

    // ---- trims ----

    /// Queues a trim. One that a written trim covers needs no entry, since that entry answers its client.
    pub(super) fn trim(&mut self, color: Color, upto: SeqNum) {
        if self.color(color).trimmed < Some(upto) {
            self.trims.entry(color).and_modify(|wanted| *wanted = upto.max(*wanted)).or_insert(upto);
        }
    }

    pub(super) fn write_trims(&mut self, log: &mut ShardLog, is_live: impl Fn(Color) -> bool) {
        self.trims.retain(|color, _| is_live(*color));
        while !log.is_full()
            && let Some((color, upto)) = self.trims.pop_first()
        {
            log.append(Body::Trim { color, upto });
            self.color(color).trimmed = Some(upto);
        }
    }

    // ---- wide colors ----

    /// Starts to track the color's stable mark, if it is wide.
    pub(super) fn follow(&mut self, color: Color) {
        if color.is_wide() {
            self.color(color);
        }
    }

    /// Records the settlements of a commit, and returns the message for the parent.
    pub(super) fn settle(&mut self, settled: Vec<(Color, SeqNum)>) -> Option<ToParent> {
        settled.iter().for_each(|(color, upto)| self.color(*color).settled = *upto);
        (!settled.is_empty()).then_some(ToParent::Settle(settled))
    }

    /// The `Settle` message for all wide colors, which follows the answer to a seal.
    pub(super) fn all_settled(&self) -> Option<ToParent> {
        let mut settled = self.of_wide_colors(|state| state.settled);
        settled.sort_unstable();
        (!settled.is_empty()).then_some(ToParent::Settle(settled))
    }

    pub(super) fn raise_stable(&mut self, colors: Vec<(Color, SeqNum)>) {
        for (color, upto) in colors.into_iter().filter(|(color, _)| color.is_wide()) {
            if let Some(ColorState { known, .. }) = self.colors.get_mut(&color) {
                known.stable = known.stable.max(upto);
                known.own.retain(|range| range.end() > known.stable);
                self.unsent_stable.insert(color, known.stable);
            }
        }
    }

    /// Schedules all stable marks to be sent again. A mark is sent once, when it moves, so a replica that missed it
    /// needs it again after its entries. The repetition is harmless to the others.
    pub(super) fn resend_stable(&mut self) {
        self.unsent_stable.extend(self.of_wide_colors(|state| state.known.stable));
    }

    /// Takes the unsent stable marks. A color that is not live may continue elsewhere, so its mark is capped at its end
    /// in this log.
    pub(super) fn take_stable(&mut self, is_live: impl Fn(Color) -> bool) -> Option<Vec<(Color, SeqNum)>> {
        let unsent = (!self.unsent_stable.is_empty()).then(|| std::mem::take(&mut self.unsent_stable))?;
        let capped =
            |(color, upto): (Color, SeqNum)| (color, if is_live(color) { upto } else { upto.min(self.end(color)) });
        Some(unsent.into_iter().map(capped).collect())
    }

    /// The value of `number` for each wide color, where it is above the minimum.
    fn of_wide_colors(&self, number: impl Fn(&ColorState) -> SeqNum) -> Vec<(Color, SeqNum)> {
        let all = self.colors.iter().map(|(color, state)| (*color, number(state)));
        all.filter(|(color, number)| color.is_wide() && *number > SeqNum::MIN).collect()
    }
}

impl ColorState {
    fn new(known: ColorEnd) -> Self {
        // The recovered log is committed by the time that a seal is answered.
        let settled = known.own.last().map_or(known.end, Range::end);
        Self { known, settled, end_entry: None, inherited_upto: Lsn(0), trimmed: None, is_untouched: false }
    }

    /// The numbers below `next`, in its epoch, that are missing from this log: they were lost with a position or a
    /// leader. Only a narrow color has all its numbers in one log.
    fn lost_below(&self, next: SeqNum) -> Option<Range> {
        let ColorEnd { color, end, .. } = self.known;
        let first = if end.epoch() == next.epoch() { end } else { SeqNum::first_of(next.epoch()) };
        (!color.is_wide() && first < next).then(|| Range { first, count: next.counter() - first.counter() })
    }

    fn write_hole(&self, log: &mut ShardLog, hole: Option<Range>) -> Option<Lsn> {
        hole.map(|Range { first, count }| log.append(Body::Hole { color: self.known.color, first, count }))
    }

    /// Writes the end of the epoch before `next`, unless this incarnation has: the owner repeats it in every answer.
    /// It names no end of a narrow color that no report has listed.
    fn end_epoch(&mut self, log: &mut ShardLog, ends: Option<SeqNum>, next: Epoch) {
        let ColorEnd { color, end: last, closed, stable, .. } = self.known;
        let is_ended = closed && stable.epoch() >= next;
        let ends = ends.or((!color.is_wide() && last > SeqNum::MIN && !is_ended).then_some(last));
        let is_written = last.epoch() >= next || self.end_entry.is_some_and(|(epoch, _)| epoch >= next);
        let Some(end) = ends.filter(|_| !is_written) else { return };
        // Numbers that an earlier leader was granted and reported count in the end, even if its entries were lost.
        if !color.is_wide() && last < end {
            if last > SeqNum::MIN && last.epoch() < end.epoch() && !closed {
                log.append(Body::EpochEnd { color, end: last, next: end.epoch() });
            }
            self.write_hole(log, self.lost_below(end));
        }
        self.end_entry = Some((next, log.append(Body::EpochEnd { color, end, next })));
        self.known.end = end;
        self.known.closed = true;
        if !color.is_wide() {
            self.known.stable = self.known.stable.max(SeqNum::first_of(next));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_is_valid_only_after_the_recovered_entries_of_its_color() {
        let color = Color(1);
        let tail = SeqNum::first_of(Epoch(3));
        let known = ColorEnd { end: SeqNum::new(Epoch(2), 7), closed: true, stable: tail, ..unnumbered(color) };
        let mut numbering = Numbering::new(vec![known], Lsn(9));
        assert_eq!(numbering.advance_to(&mut ShardLog::default(), color, tail, None), Lsn(9));
    }
}
