//! The order of a list: each item has a position, a string that is compared by its bytes.
//!
//! A position is a path of segments, each with a rank, an author and a serial number. Segments of equal rank and author
//! form a block. Only its author extends a block, with a serial that is larger or smaller than all earlier ones, and
//! others insert before or after the whole block. So appending and prepending keep positions short, concurrent runs of
//! inserts do not interleave, and removed items leave nothing behind.
//!
//! An insert between two neighbours of one block adds a segment. An author who always inserts between its two newest
//! items would add one at every other insert, so among long positions it fills two blocks from the outside in instead.
//! Only there can a concurrent insert split a run. Other patterns end at [`MAX_POSITION_BYTES`].

use std::collections::VecDeque;
use std::sync::Arc;

use crate::Json;

/// The longest position that a transaction creates.
pub(crate) const MAX_POSITION_BYTES: usize = 4096;
/// Above this length, keeping positions short matters more than keeping concurrent runs apart.
const LONG_POSITION_BYTES: usize = 64;
const AUTHOR_DIGITS: usize = 10;
/// The serial of the segment under which positions follow a whole block.
const BLOCK_END: &str = "z";

/// An item of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Item {
    /// Stays the same when the item is moved or updated, and is never used again.
    pub id: String,
    /// The item's value.
    pub value: Json,
}

/// The source of unique item ids and positions.
#[derive(Debug, Clone, Copy, Default)]
pub struct Author {
    pub(crate) id: u64,
    /// The last serial number that was used.
    pub(crate) serial: i64,
}

impl Author {
    pub(crate) fn item_id(self) -> String {
        let mut id = self.digits();
        push_number(&mut id, self.serial);
        id
    }

    fn digits(self) -> String {
        let mut text = String::new();
        push_digits(&mut text, self.id, AUTHOR_DIGITS);
        text
    }
}

fn push_digits(text: &mut String, number: u64, count: usize) {
    for place in (0..count).rev() {
        text.extend(char::from_digit((number >> (5 * place)) as u32 % 32, 32));
    }
}

/// Writes a number so that the order of the texts is that of the numbers: a letter for sign and length, then base 32.
fn push_number(text: &mut String, number: i64) {
    let magnitude = if number < 0 { !number } else { number };
    let count = (64 - magnitude.leading_zeros()).div_ceil(5).min(12) as u8;
    text.push(char::from(if number < 0 { b'Z' - count } else { b'a' + count }));
    push_digits(text, number as u64, count.into());
}

fn take_number(text: &str) -> Option<(i64, &str)> {
    let (mut number, count) = match *text.as_bytes().first()? {
        letter @ b'a'..=b'm' => (0, letter - b'a'),
        letter @ b'N'..=b'Z' => (-1, b'Z' - letter),
        _ => return None,
    };
    let (digits, rest) = text.get(1..)?.split_at_checked(count.into())?;
    for digit in digits.chars() {
        number = number << 5 | i64::from(digit.to_digit(32)?);
    }
    Some((number, rest))
}

#[derive(Clone, Copy)]
struct Segment<'a> {
    text: &'a str,
    /// The rank and the author.
    block: &'a str,
    rank: i64,
    /// The segments after this one.
    rest: &'a str,
}

impl<'a> Segment<'a> {
    fn first(position: &'a str) -> Option<Self> {
        let (rank, rest) = take_number(position)?;
        let serial = rest.get(AUTHOR_DIGITS..)?;
        let rest = serial.strip_prefix(BLOCK_END).or_else(|| Some(take_number(serial)?.1))?;
        let before = |suffix: &str| position.get(..position.len() - suffix.len());
        Some(Self { text: before(rest)?, block: before(serial)?, rank, rest })
    }

    fn last(position: &'a str) -> Option<Self> {
        let mut segment = Self::first(position)?;
        while !segment.rest.is_empty() {
            segment = Self::first(segment.rest)?;
        }
        Some(segment)
    }

    /// How many serials ago its author created it.
    fn age(self, author: Author) -> Option<i64> {
        let (serial, _) = take_number(self.text.get(self.block.len()..)?)?;
        Some(author.serial - serial.abs())
    }

    fn is_block_end(self) -> bool {
        self.text.ends_with(BLOCK_END)
    }
}

pub(crate) fn is_position(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && Segment::last(text).is_some_and(|last| !last.is_block_end())
}

/// A new position between two neighbours. An empty neighbour stands for that end of the list.
pub(crate) fn between(left: &str, right: &str, author: Author) -> String {
    let digits = author.digits();
    let own_last = |position| Segment::last(position).filter(|last| last.block.ends_with(&digits));
    let mut before = own_last(left);
    let mut after = own_last(right);
    if left.len().max(right.len()) > LONG_POSITION_BYTES {
        let age = |last: Option<Segment<'_>>| last?.age(author);
        match (age(before), age(after)) {
            // At an end of the list a new block has a single segment.
            _ if left.is_empty() || right.is_empty() => (before, after) = (None, None),
            // Both are recent, so the next insert probably goes between this one and the newer.
            (Some(older), Some(newer)) if newer < older && older <= 2 * newer => after = None,
            (Some(newer), Some(older)) if newer < older && older <= 2 * newer => before = None,
            _ => {}
        }
    }
    for (neighbour, last, serial) in [(left, before, author.serial), (right, after, -author.serial)] {
        if let Some(last) = last {
            let mut position = neighbour.strip_suffix(last.text).unwrap_or_default().to_owned();
            position.push_str(last.block);
            push_number(&mut position, serial);
            if left < position.as_str() && (right.is_empty() || position.as_str() < right) {
                return position;
            }
        }
    }
    let mut position = String::new();
    let (mut left, mut right) = (left, right);
    let rank = loop {
        let (lower, upper) = match (Segment::first(left), Segment::first(right)) {
            (None, None) => break 0,
            (None, Some(upper)) => break upper.rank - 1,
            (Some(lower), Some(upper)) if upper.rank - lower.rank <= 1 => (lower, upper),
            (Some(lower), _) => break lower.rank + 1,
        };
        position.push_str(lower.block);
        let own_serial = lower.text.strip_prefix(lower.block).unwrap_or_default();
        let serial;
        (serial, left, right) = if lower.text == upper.text {
            (own_serial, lower.rest, upper.rest)
        } else if lower.block == upper.block && upper.is_block_end() {
            (BLOCK_END, "", upper.rest)
        } else if lower.block == upper.block || lower.is_block_end() {
            (own_serial, lower.rest, "")
        } else {
            (BLOCK_END, "", "")
        };
        position.push_str(serial);
    };
    push_number(&mut position, rank);
    position.push_str(&digits);
    push_number(&mut position, author.serial);
    position
}

/// An item's position in its list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListPosition {
    /// The value of the put that has the position. Sorts like the position, since a space follows that if anything.
    pub(crate) value: Json,
    pub(crate) key: Arc<str>,
}

impl ListPosition {
    pub(crate) fn position(&self) -> &str {
        self.value.split_once(' ').map_or(&self.value, |(position, _)| position)
    }
}

/// The positions of a list's items, in ascending order.
#[derive(Debug, Default)]
pub(crate) struct Order(pub(crate) VecDeque<ListPosition>);

impl Order {
    /// The number of places before this one.
    pub(crate) fn rank(&self, place: &ListPosition) -> usize {
        self.0.partition_point(|other| other < place)
    }

    pub(crate) fn insert(&mut self, place: ListPosition) {
        let at = self.rank(&place);
        if self.0.get(at) != Some(&place) {
            self.0.insert(at, place);
        }
    }

    /// Returns whether it was there.
    pub(crate) fn remove(&mut self, place: &ListPosition) -> bool {
        let at = self.rank(place);
        self.0.get(at) == Some(place) && self.0.remove(at).is_some()
    }
}

pub(crate) static EMPTY_ORDER: Order = Order(VecDeque::new());

/// A transaction's changes to an [`Order`], which stays as it is until the commit.
#[derive(Debug, Default)]
pub(crate) struct Overlay {
    added: Order,
    removed: Order,
}

impl Overlay {
    pub(crate) fn replace(&mut self, old: Option<ListPosition>, new: Option<ListPosition>) {
        if let Some(old) = old
            && !self.added.remove(&old)
        {
            self.removed.insert(old);
        }
        if let Some(new) = new {
            self.added.insert(new);
        }
    }

    pub(crate) fn len(&self, base: &Order) -> usize {
        (base.0.len() + self.added.0.len()).saturating_sub(self.removed.0.len())
    }

    /// The number of items before a place.
    pub(crate) fn rank(&self, base: &Order, place: &ListPosition) -> usize {
        (base.rank(place) + self.added.rank(place)).saturating_sub(self.removed.rank(place))
    }

    pub(crate) fn get<'a>(&'a self, base: &'a Order, index: usize) -> Option<&'a ListPosition> {
        if self.added.0.is_empty() && self.removed.0.is_empty() {
            return base.0.get(index);
        }
        // A removed place has the rank of the next item, so the last place with this rank is the one to look at.
        let last_with_rank = |order: &'a Order| {
            let after = order.0.partition_point(|place| self.rank(base, place) <= index);
            order.0.get(after.checked_sub(1)?).filter(|place| self.rank(base, place) == index)
        };
        last_with_rank(&self.added).or_else(|| last_with_rank(base)).filter(|_| index < self.len(base))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_position_is_between_its_neighbours() {
        let mut positions: Vec<String> = Vec::new();
        for serial in 1..3000 {
            let random = crate::ids::hash(&serial) as usize;
            let at = [0, positions.len(), random / 64 % (positions.len() + 1)][(random % 8).min(2)];
            let left = at.checked_sub(1).map_or("", |at| &positions[at]);
            let right = positions.get(at).map_or("", String::as_str);
            let new = between(left, right, Author { id: (random / 8 % 4) as u64, serial });
            assert!(is_position(&new) && left < new.as_str() && (right.is_empty() || new.as_str() < right), "{new}");
            positions.insert(at, new);
        }
    }

    /// The longest position after one author has inserted at these indexes, given the list's length.
    fn longest(serial_step: i64, index: fn(usize) -> usize) -> usize {
        let mut positions: Vec<String> = Vec::new();
        for length in 0..5000 {
            let at = index(length).min(length);
            let left = at.checked_sub(1).map_or("", |at| &positions[at]);
            let right = positions.get(at).map_or("", String::as_str);
            let new = between(left, right, Author { id: 1, serial: serial_step * (length as i64 + 1) });
            assert!(is_position(&new) && left < new.as_str() && (right.is_empty() || new.as_str() < right), "{new}");
            positions.insert(at, new);
        }
        positions.iter().map(String::len).max().unwrap()
    }

    #[test]
    fn typing_forwards_backwards_or_always_at_the_middle_keeps_positions_short() {
        for serial_step in [1, 3] {
            assert!(longest(serial_step, |length| if length < 10 { length } else { length - 5 }) <= 32);
            assert!(longest(serial_step, |length| if length < 10 { length } else { 5 }) <= 32);
            assert!(longest(serial_step, |length| length / 2) <= 2 * LONG_POSITION_BYTES);
            assert!(longest(serial_step, |length| length.div_ceil(2)) <= 2 * LONG_POSITION_BYTES);
        }
    }

    #[test]
    fn appending_and_prepending_keep_positions_short_for_any_number_of_authors() {
        for authors in [1, 2, u64::MAX] {
            let (mut first, mut last) = (String::new(), String::new());
            for serial in 1..5000 {
                let author = Author { id: serial as u64 % authors, serial };
                first = between("", &first, author);
                last = between(&last, "", author);
            }
            assert!(first.len() <= 18 && last.len() <= 18, "{first} {last}");
        }
    }
}
