//! All colors of a member. Those that have changed lately are *active*, and kept decoded. The others are *idle*: encoded
//! in a table, at about 25 bytes each.
//!
//! Checkpoints and seal reports list the active colors, and the [journal](crate::checkpoint) has the idle ones. So a
//! color that leaders or stores must know at once stays active: one that is wide, compacted, large or not open.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeBounds};
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::holes::{Compacted, MAX_PACKED_BYTES, NumberSet, PackedHoles};
use flexlog_protocol::table::{Block, Table};
use flexlog_protocol::{Color, Epoch, Position, SeqNum, limit, limits, mark, visit};
use imbl::OrdMap;
use prost::Message;

use super::codec::{ColorBytes, decode_color, encode_color};
use super::{ColorState, predecessor};
use crate::message::RestoreError;

/// The colors that stay active after a change, and the most that become idle in one step.
const MAX_ACTIVE: usize = 2048;
const IDLED_PER_STEP: usize = 512;
/// The largest encoding of an idle color. Each read of one decodes it.
const MAX_IDLE_BYTES: usize = 2048;

fn key_of(color: Color) -> [u8; 8] {
    color.0.to_be_bytes()
}

fn color_of(key: &[u8]) -> Option<Color> {
    Some(Color(u64::from_be_bytes(key.try_into().ok()?)))
}

/// An idle color's encoding has no id, and so is decoded as that of a narrow color.
fn decode_idle(bytes: &[u8]) -> Option<ColorState> {
    decode_color(ColorBytes::decode(bytes).ok().filter(|it| it.color == 0)?, None).ok()
}

fn damaged() -> RestoreError {
    RestoreError("its idle colors are damaged".into())
}

#[derive(Clone, Debug)]
struct Active {
    state: Arc<ColorState>,
    /// Whether it is in [`Colors::by_age`], or is wide and so never needs to be.
    is_aging: bool,
}

/// The states of all colors. A clone takes constant time, and shares their memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct ColorStates {
    active: OrdMap<Color, Active>,
    idle: Table,
}

impl ColorStates {
    pub(crate) fn get(&self, color: Color) -> Option<Arc<ColorState>> {
        match self.active.get(&color) {
            Some(active) => Some(Arc::clone(&active.state)),
            None => decode_idle(self.idle.get(&key_of(color))?).map(Arc::new),
        }
    }

    /// Like [`Self::get`], for a reader that needs no copy.
    fn read<T>(&self, color: Color, read: impl FnOnce(&ColorState) -> T) -> Option<T> {
        match self.active.get(&color) {
            Some(active) => Some(read(&active.state)),
            None => Some(read(&decode_idle(self.idle.get(&key_of(color))?)?)),
        }
    }

    pub(crate) fn contains(&self, color: Color) -> bool {
        self.active.contains_key(&color) || self.idle.get(&key_of(color)).is_some()
    }

    pub(crate) fn len(&self) -> usize {
        self.active.len() + self.idle.len()
    }

    /// The colors from `from` on as of now, ascending.
    pub(crate) fn iter_from(&self, from: Color) -> impl Iterator<Item = (Color, Arc<ColorState>)> + use<> {
        let idle = self.idle.iter_from(&key_of(from));
        let mut idle = idle.map_while(|key, bytes| Some((color_of(key)?, Arc::new(decode_idle(bytes)?)))).peekable();
        let active = self.active.clone();
        let first_from = move |from: Color| active.get_next(&from).map(|(color, it)| (*color, Arc::clone(&it.state)));
        let after = move |first_from: &dyn Fn(Color) -> _, color: Color| first_from(Color(color.0.checked_add(1)?));
        let mut next = first_from(from);
        std::iter::from_fn(move || {
            idle.next_if(|(color, _)| next.as_ref().is_none_or(|(active, _)| color < active)).or_else(|| {
                visit!(1);
                let (color, state) = next.take()?;
                next = after(&first_from, color);
                Some((color, state))
            })
        })
    }

    /// The active colors, and the idle ones whose ids and encodings are wanted. Only those are decoded.
    pub(crate) fn select(
        &self,
        is_wanted: impl Fn(Color, &[u8]) -> bool,
    ) -> impl Iterator<Item = (Color, Arc<ColorState>)> {
        let idle = self.idle.iter_from(&[]).map_while(move |key, bytes| {
            let color = color_of(key)?;
            Some(is_wanted(color, bytes).then(|| Some((color, Arc::new(decode_idle(bytes)?)))).flatten())
        });
        self.active().chain(idle.flatten())
    }

    /// The active colors, ascending.
    pub(crate) fn active(&self) -> impl Iterator<Item = (Color, Arc<ColorState>)> {
        visit!(self.active.len());
        self.active.iter().map(|(color, active)| (*color, Arc::clone(&active.state)))
    }

    /// The idle colors, each under its id in big-endian order.
    pub(crate) fn idle(&self) -> &Table {
        &self.idle
    }

    /// The colors whose states may differ from those in `other`, ascending. Shared memory is not compared.
    pub(crate) fn differing(&self, other: &Self) -> Vec<Color> {
        let mut colors = Vec::from_iter(self.active().chain(other.active()).map(|(color, _)| color));
        self.idle.diff(&other.idle, |key| colors.extend(color_of(key)));
        colors.sort_unstable();
        colors.dedup();
        colors
    }
}

/// All colors that a member knows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Colors {
    states: ColorStates,
    /// The active colors that may become idle, in the order of their first changes.
    by_age: VecDeque<Color>,
    /// For each owner, the latest epoch of the colors that have ever been idle, and at least the first.
    latest: BTreeMap<Position, Epoch>,
    /// The number of listed holes in all colors, and the bytes of the packed ones.
    holes: usize,
    packed_bytes: usize,
}

impl Colors {
    pub(crate) fn get(&self, color: Color) -> Option<Arc<ColorState>> {
        self.states.get(color)
    }

    /// Like [`Self::get`], with the initial state for an unknown color.
    pub(crate) fn get_or_new(&self, color: Color) -> Arc<ColorState> {
        self.get(color).unwrap_or_else(|| ColorState::new(color).into())
    }

    pub(crate) fn states(&self) -> &ColorStates {
        &self.states
    }

    /// Makes a color active. A change that may add or remove holes needs [`Colors::update`] instead.
    pub(crate) fn entry(&mut self, color: Color) -> &mut ColorState {
        let ColorStates { active, idle } = &mut self.states;
        let active = active.entry(color).or_insert_with(|| {
            let known = if idle.is_empty() { None } else { idle.put(&key_of(color), None, decode_idle).flatten() };
            Active { state: known.unwrap_or_else(|| ColorState::new(color)).into(), is_aging: color.is_wide() }
        });
        if !std::mem::replace(&mut active.is_aging, true) {
            self.by_age.push_back(color);
        }
        Arc::make_mut(&mut active.state)
    }

    pub(crate) fn forget(&mut self, color: Color) {
        let state = match self.states.active.remove(&color) {
            Some(active) => Some(active.state.settled().usage()),
            None => self.states.idle.put(&key_of(color), None, decode_idle).flatten().map(|it| it.settled().usage()),
        };
        let (listed, packed) = state.unwrap_or_default();
        self.holes -= listed;
        self.packed_bytes -= packed;
    }

    pub(crate) fn has_too_many_active(&self) -> bool {
        self.by_age.len() > limit!(MAX_ACTIVE)
    }

    /// Makes some of the colors idle that have been active for longest. Passes their encodings to `on_idle`.
    pub(crate) fn idle_some(&mut self, is_open: impl Fn(Color) -> bool, mut on_idle: impl FnMut(Color, &[u8])) {
        let mut bytes = Vec::new();
        for _ in 0..self.by_age.len().saturating_sub(limit!(MAX_ACTIVE)).min(limit!(IDLED_PER_STEP)) {
            let Some(color) = self.by_age.pop_front() else { break };
            let Some(Active { state, is_aging }) = self.states.active.get_mut(&color) else { continue };
            *is_aging = false;
            planted_bug!(ColorsStayActive => continue);
            if !is_open(color) || state.settled().is_compacted() || state.settled().holes.len() > MAX_IDLE_BYTES {
                continue;
            }
            bytes.clear();
            // A vector has space for any message.
            let _ = encode_color(Color(0), state).encode(&mut bytes);
            if bytes.len() <= MAX_IDLE_BYTES
                && let Some(Active { state, .. }) = self.states.active.remove(&color)
            {
                mark!("a color becomes idle");
                self.note_epoch(color, &state);
                self.states.idle.insert(&key_of(color), &bytes);
                on_idle(color, &bytes);
            }
        }
    }

    fn note_epoch(&mut self, color: Color, state: &ColorState) {
        let latest = self.latest.entry(color.owner()).or_insert(Epoch(1));
        *latest = state.for_leader(color).map_or(*latest, |end| end.latest().max(*latest));
    }

    /// Counts an idle color that was stored or sent.
    fn count_idle(&mut self, color: Color, bytes: &[u8]) -> Result<(), RestoreError> {
        let state = decode_idle(bytes).filter(|_| !color.is_wide()).ok_or_else(damaged)?;
        self.holes += state.settled().usage().0;
        self.note_epoch(color, &state);
        Ok(())
    }

    /// Sets a color to an encoding from [`Self::idle_some`].
    pub(crate) fn restore_idle(&mut self, color: Color, bytes: &[u8]) -> Result<(), RestoreError> {
        if self.states.active.contains_key(&color) {
            self.forget(color);
        }
        self.count_idle(color, bytes)?;
        let previous = self.states.idle.put(&key_of(color), Some(bytes), decode_idle).flatten();
        self.holes -= previous.map_or(0, |state| state.settled().usage().0);
        Ok(())
    }

    /// Adds a block of [idle colors](ColorStates::idle) that are above all known ones.
    pub(crate) fn restore_block(&mut self, block: Block) -> Result<(), RestoreError> {
        let mut is_valid = self.states.active.is_empty();
        block.for_each(|key, bytes| is_valid &= color_of(key).is_some_and(|it| self.count_idle(it, bytes).is_ok()));
        if is_valid && self.states.idle.push(block) { Ok(()) } else { Err(damaged()) }
    }

    /// For each owner of idle colors, an epoch that none of them has passed.
    pub(crate) fn latest_epochs(&self) -> impl Iterator<Item = (Position, Epoch)> {
        self.latest.iter().map(|(owner, epoch)| (*owner, *epoch))
    }

    /// In ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Color, Arc<ColorState>)> + use<> {
        self.states.iter_from(Color(0))
    }

    pub(crate) fn stable(&self, color: Color) -> SeqNum {
        self.states.read(color, ColorState::stable).unwrap_or(SeqNum::MIN)
    }

    pub(crate) fn trim_point(&self, color: Color) -> Option<SeqNum> {
        self.states.read(color, ColorState::trim_point)?
    }

    /// The exclusive end of a color's numbers, if it has any.
    pub(crate) fn end(&self, color: Color) -> Option<SeqNum> {
        Some(self.states.read(color, ColorState::end)??.0)
    }

    /// Reads a color's holes.
    pub(crate) fn with_holes<T>(&self, color: Color, read: impl FnOnce(&NumberSet) -> T) -> T {
        static NONE: NumberSet = NumberSet::new();
        read(self.get(color).as_ref().map_or(&NONE, |state| &state.settled().holes))
    }

    pub(crate) fn is_hole(&self, color: Color, number: SeqNum) -> bool {
        self.states.read(color, |state| state.settled().holes.contains(number)) == Some(true)
    }

    /// The holes of the compacted colors among the wanted ones.
    pub(crate) fn packed(&self, colors: impl RangeBounds<Color>) -> PackedHoles {
        let mut packed = PackedHoles::default();
        if self.packed_bytes > 0 {
            for (color, Active { state, .. }) in self.states.active.range(colors) {
                let settled = state.settled();
                let compacted = || Compacted { holes: settled.holes.clone(), extents: settled.removed_extents.clone() };
                packed.0.extend(settled.is_compacted().then(|| (*color, compacted())));
            }
        }
        packed
    }

    /// Changes a color, and counts the holes that it gains or loses.
    pub(crate) fn update<T>(&mut self, color: Color, change: impl FnOnce(&mut ColorState) -> T) -> T {
        let state = self.entry(color);
        let (listed_before, packed_before) = state.settled().usage();
        let result = change(state);
        let (listed, packed) = state.settled().usage();
        self.holes = self.holes + listed - listed_before;
        self.packed_bytes = self.packed_bytes + packed - packed_before;
        result
    }

    /// Whether there is space for another void append, whose hole stays until it is trimmed.
    pub(crate) fn has_space_for_holes(&self) -> bool {
        self.holes < limits::MAX_HOLES && self.packed_bytes < MAX_PACKED_BYTES + MAX_PACKED_BYTES / 4
    }

    /// The percentage of their limit that the packed holes take, once it deserves a warning.
    pub(crate) fn packed_percent_if_high(&self) -> Option<usize> {
        Some(self.packed_bytes / (MAX_PACKED_BYTES / 100)).filter(|percent| *percent >= 75)
    }

    /// Whether there is space for these holes. At the limit, they must join as many others as they add.
    pub(crate) fn has_space_to_remove(&self, color: Color, ranges: &[Range<SeqNum>]) -> bool {
        self.has_space_within(MAX_PACKED_BYTES, color, ranges)
    }

    pub(crate) fn has_space_within(&self, limit: usize, color: Color, ranges: &[Range<SeqNum>]) -> bool {
        let state = self.get_or_new(color);
        let holes = &state.settled().holes;
        let touched = ranges.iter().flat_map(|run| holes.overlapping(predecessor(run.start)..run.end.above()));
        self.packed_bytes < limit || touched.take(ranges.len()).count() == ranges.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    #[test]
    fn only_small_open_narrow_colors_become_idle_and_they_keep_their_states() {
        let [wide, compacted, large, closed] = [Color(1 << 63 | 1), Color(2), Color(3), Color(4)];
        let plain = (10..10 + 2 * MAX_ACTIVE as u64).map(Color);
        let mut colors = Colors::default();
        for color in [wide, compacted, large, closed].into_iter().chain(plain) {
            for at in 0..if color == large { 500 } else { 1 + color.0 as u32 % 3 } {
                colors.update(color, |state| state.assign(n(2 * at), 1).and(state.hole(n(2 * at + 1), 1))).unwrap();
            }
        }
        colors.update(compacted, |state| state.remove(&(n(0)..n(1))));
        let before = colors.clone();
        while colors.has_too_many_active() {
            colors.idle_some(|color| color != closed, |_, bytes| assert!(bytes.len() < 60));
        }
        assert_eq!((colors.states.idle.len(), colors.states.active.len()), (MAX_ACTIVE, MAX_ACTIVE + 4));
        assert!(colors.iter().eq(before.iter()) && colors.latest_epochs().eq([(Position(0), Epoch(1))]));
        colors.entry(Color(10)).assign(n(4), 1).unwrap();
        assert_eq!((colors.stable(Color(10)), colors.stable(Color(11))), (n(5), n(6)));
        before.iter().for_each(|(color, _)| colors.forget(color));
        assert_eq!((colors.states.len(), colors.holes, colors.packed_bytes), (0, 0, 0));
    }

    #[test]
    fn at_the_limit_only_removals_that_add_no_run_fit() {
        let color = Color(1);
        let mut colors = Colors { packed_bytes: MAX_PACKED_BYTES, ..Colors::default() };
        colors.entry(color).assign(n(0), 9).unwrap();
        colors.update(color, |state| state.remove(&(n(1)..n(2))));
        assert!(colors.has_space_for_holes() && colors.has_space_to_remove(color, &[n(0)..n(1), n(2)..n(3)]));
        assert!(!colors.has_space_to_remove(color, &[n(0)..n(1), n(3)..n(4)]));
    }

    #[test]
    fn the_limit_on_holes_needs_no_recount() {
        let color = Color(1);
        let mut colors = Colors { holes: limits::MAX_HOLES - 2, ..Colors::default() };
        colors.update(color, |state| state.hole(n(0), 1)).unwrap();
        colors.update(color, |state| state.hole(n(1), 1)).unwrap();
        assert!(colors.has_space_for_holes(), "adjacent holes count as one");
        colors.entry(color).assign(n(2), 1).unwrap();
        colors.update(color, |state| state.hole(n(3), 1)).unwrap();
        assert!(!colors.has_space_for_holes());
        colors.update(color, |state| state.trim(n(2)));
        assert!(colors.has_space_for_holes());
        colors.forget(color);
        assert_eq!(colors.holes, limits::MAX_HOLES - 2);
    }

    #[test]
    fn a_warning_precedes_the_limit_of_packed_holes() {
        let colors = |quarters: usize| Colors { packed_bytes: MAX_PACKED_BYTES / 4 * quarters, ..Colors::default() };
        assert_eq!([2, 3, 4].map(|it| colors(it).packed_percent_if_high()), [None, Some(75), Some(100)]);
    }
}
