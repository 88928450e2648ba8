//! Lists encoded as flat sequences of numbers, for the hot messages between processes. That needs one allocation for
//! each list instead of each item, and half the bytes.

use crate::entry::Assign;
use crate::ids::{Color, Epoch, Lsn, SeqNum, SessionId, ShardId, Token};
use crate::limits::MAX_RECORDS_PER_TOKEN;
use crate::media::LogEnd;
use crate::peer::{ColorEnd, Range, Staged};
use crate::refill::CopyRange;
use crate::wire::WireError;
use crate::wire::convert::{MAX_ITEMS, TOO_MANY, Wire, ensure};
use crate::wire::values::{check_assign, check_token};

const ENDS_EARLY: &str = "a list of numbers ends inside an item";

/// A value that is encoded as consecutive numbers of a list.
pub(super) trait Flat: Sized {
    /// The fewest numbers in a value's encoding.
    const LEN: usize;

    /// Appends the value's encoding to `numbers`.
    fn put(&self, numbers: &mut Vec<u64>);

    /// Decodes a value from the front of `numbers`, and checks its bounds.
    fn take(numbers: &mut &[u64]) -> Result<Self, WireError>;
}

/// Implements [`Flat`] for types that are one number, through their [`Wire`].
macro_rules! one_number {
    ($($type:ty as $proto:ty),+) => {$(
        impl Flat for $type {
            const LEN: usize = 1;

            #[inline]
            fn put(&self, numbers: &mut Vec<u64>) {
                numbers.push(Wire::<$proto>::to_wire(self).into());
            }

            #[inline]
            fn take(numbers: &mut &[u64]) -> Result<Self, WireError> {
                let number = *numbers.split_off_first().ok_or(WireError::Malformed(ENDS_EARLY))?;
                let number = <$proto>::try_from(number);
                Self::from_wire(number.map_err(|_| WireError::Malformed("a number does not fit into 32 bits"))?)
            }
        }
    )+};
}

/// Implements [`Flat`] from layouts: a value's shape, as a pattern and an expression, and its parts in the order of the
/// wire.
macro_rules! layouts {
    ($($type:ty: $($name:ident)? $({ $($named:tt)* })? $(( $($tuple:tt)* ))?
        = [$($part:ident: $part_type:ty),+] $(, check: $check:expr)?;)+
    ) => {$(
        impl Flat for $type {
            const LEN: usize = 0 $(+ <$part_type>::LEN)+;

            #[inline]
            fn put(&self, numbers: &mut Vec<u64>) {
                let $($name)? $({ $($named)* })? $(( $($tuple)* ))? = self;
                $(<$part_type as Flat>::put($part, numbers);)+
            }

            #[inline]
            fn take(numbers: &mut &[u64]) -> Result<Self, WireError> {
                $(let $part = <$part_type as Flat>::take(numbers)?;)+
                let value = $($name)? $({ $($named)* })? $(( $($tuple)* ))?;
                $($check(&value)?;)?
                Ok(value)
            }
        }
    )+};
}

/// Lets lists of these items stand for a `repeated uint64`.
macro_rules! lists {
    ($($item:ty),+) => {$(
        impl Wire<Vec<u64>> for Vec<$item> {
            fn to_wire(&self) -> Vec<u64> {
                let mut numbers = Vec::with_capacity(self.len() * <$item>::LEN);
                self.iter().for_each(|item| item.put(&mut numbers));
                numbers
            }

            fn from_wire(numbers: Vec<u64>) -> Result<Self, WireError> {
                take_all(&numbers)
            }
        }
    )+};
}

/// An order, as an item of a run.
pub(super) struct Order {
    pub(super) batch: u64,
    pub(super) color: Color,
    pub(super) count: u32,
}

/// A grant, as an item of a run.
pub(super) struct Grant {
    pub(super) batch: u64,
    pub(super) color: Color,
    pub(super) range: Range,
    pub(super) ends: Option<SeqNum>,
}

/// A color, its tail, and the end of its earlier epoch.
type Tail = (Color, SeqNum, Option<SeqNum>);

one_number!(u64 as u64, Color as u64, Lsn as u64, SeqNum as u64, u32 as u32, Epoch as u32, ShardId as u32);

layouts! {
    SessionId: Self { epoch, lsn: Lsn(lsn) } = [epoch: Epoch, lsn: u64];
    Token: Self { shard, session, seq } = [shard: ShardId, session: SessionId, seq: u64], check: check_token;
    Range: Self { first, count } = [first: SeqNum, count: u32], check: check_range;
    Assign: Self { token, tokens, records, color, first }
        = [token: Token, tokens: u32, records: u32, color: Color, first: SeqNum], check: check_assign;
    Staged: Self { token, color, records, digest }
        = [token: Token, color: Color, records: u32, digest: u64], check: check_staged;
    ColorEnd: Self { color, end, closed, stable, own }
        = [color: Color, end: SeqNum, closed: bool, stable: SeqNum, own: Vec<Range>], check: check_color_end;
    (Color, SeqNum): (color, number) = [color: Color, number: SeqNum];
    CopyRange: (color, from, upto) = [color: Color, from: SeqNum, upto: SeqNum];
    (Lsn, u64): (lsn, digest) = [lsn: Lsn, digest: u64];
    LogEnd: (epoch, lsn) = [epoch: Epoch, lsn: Lsn];
    Order: Self { batch, color, count } = [batch: u64, color: Color, count: u32], check: check_order;
    Grant: Self { batch, color, range, ends } = [batch: u64, color: Color, range: Range, ends: Option<SeqNum>];
}

lists!(Assign, Staged, ColorEnd, SessionId, (Color, SeqNum), CopyRange, (Lsn, u64), LogEnd, Tail);

pub(super) fn check_range(range: &Range) -> Result<(), WireError> {
    let fits = range.count > 0 && range.first.plus(range.count).is_some();
    ensure(fits, "a range of numbers is empty or does not fit into its epoch")
}

fn check_staged(staged: &Staged) -> Result<(), WireError> {
    let fits = (1..=MAX_RECORDS_PER_TOKEN).contains(&(staged.records as usize));
    ensure(fits, "a staged token has no records, or more than an append may have")
}

fn check_color_end(end: &ColorEnd) -> Result<(), WireError> {
    let are_apart = end.own.is_sorted_by(|a, b| a.end() <= b.first);
    ensure(are_apart, "the ranges of a color overlap or are not in ascending order")
}

fn check_order(order: &Order) -> Result<(), WireError> {
    ensure(order.count > 0, "a request for numbers asks for none")
}

fn take_all<T: Flat>(mut numbers: &[u64]) -> Result<Vec<T>, WireError> {
    let count = numbers.len() / T::LEN;
    ensure(count <= MAX_ITEMS, TOO_MANY)?;
    let mut items = Vec::with_capacity(count);
    while !numbers.is_empty() {
        items.push(T::take(&mut numbers)?);
    }
    Ok(items)
}

impl Flat for bool {
    const LEN: usize = 1;

    fn put(&self, numbers: &mut Vec<u64>) {
        numbers.push(u64::from(*self));
    }

    fn take(numbers: &mut &[u64]) -> Result<Self, WireError> {
        let flag = u64::take(numbers)?;
        ensure(flag <= 1, "a flag is neither 0 nor 1").map(|()| flag == 1)
    }
}

/// Encoded as a flag, followed by the number only if there is one.
impl Flat for Option<SeqNum> {
    const LEN: usize = 1;

    fn put(&self, numbers: &mut Vec<u64>) {
        self.is_some().put(numbers);
        numbers.extend(self.map(SeqNum::to_raw));
    }

    fn take(numbers: &mut &[u64]) -> Result<Self, WireError> {
        bool::take(numbers)?.then(|| SeqNum::take(numbers)).transpose()
    }
}

/// A count, followed by the ranges.
impl Flat for Vec<Range> {
    const LEN: usize = 1;

    fn put(&self, numbers: &mut Vec<u64>) {
        numbers.push(self.len() as u64);
        self.iter().for_each(|range| range.put(numbers));
    }

    fn take(numbers: &mut &[u64]) -> Result<Self, WireError> {
        let count = u64::take(numbers)?;
        ensure(count <= (numbers.len() / Range::LEN) as u64, ENDS_EARLY)?;
        (0..count).map(|_| Range::take(numbers)).collect()
    }
}

/// Unlike in a grant, the end follows its flag even where there is none, as 0.
impl Flat for Tail {
    const LEN: usize = 4;

    fn put(&self, numbers: &mut Vec<u64>) {
        let (color, tail, ends) = *self;
        numbers.extend([color.0, tail.to_raw(), u64::from(ends.is_some()), ends.map_or(0, SeqNum::to_raw)]);
    }

    fn take(numbers: &mut &[u64]) -> Result<Self, WireError> {
        let (color, tail) = (Color::take(numbers)?, SeqNum::take(numbers)?);
        let (has_ended, end) = (bool::take(numbers)?, SeqNum::take(numbers)?);
        Ok((color, tail, has_ended.then_some(end)))
    }
}
