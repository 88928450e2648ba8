//! Sample values, from which the fuzz targets of several crates encode their seeds.
#![allow(clippy::unwrap_used, reason = "the values are constant")]

use crate::{
    Append, Attributes, Color, Condition, Epoch, Extended, Guard, Lsn, Record, SeqNum, SessionId, ShardId, Tag, Token,
    TraceContext, UnixNanos,
};

pub const TOKEN: Token = Token { shard: ShardId(1), session: SessionId { epoch: Epoch(1), lsn: Lsn(1) }, seq: 1 };

pub fn number(counter: u32) -> SeqNum {
    SeqNum::new(Epoch(1), counter)
}

pub fn tag() -> Tag {
    Tag::new("t").unwrap()
}

/// Records with every optional part.
pub fn records() -> Vec<Record> {
    let trace = TraceContext::new([1; 16], [2; 8], 1).map(Box::new);
    let attributes = Attributes { time: UnixNanos::from_raw(3 << 50), trace };
    let tags = (0..9).map(|nth| Tag::new(vec![nth]).unwrap()).collect();
    vec![
        Record::new("plain").unwrap(),
        Record::with_tags("tagged", vec![tag()]).unwrap().with_attributes(attributes),
        Record::with_tags("", tags).unwrap().with_headers([("k", Some("v")), ("k", None)]).unwrap(),
    ]
}

pub fn numbered_records() -> Vec<(SeqNum, Record)> {
    [0, 1, 5].map(number).into_iter().zip(records()).collect()
}

/// An append with each kind of guard.
pub fn appends() -> Vec<Append> {
    let on_tag = Condition::Tag { tag: tag(), last: Some(number(1)) };
    let on_tail = Condition::Tail(number(2));
    let guards = [
        None,
        Guard::all(vec![on_tag.clone(), on_tail.clone()]),
        Some(Guard::One(on_tag)),
        Some(Guard::One(on_tail)),
        Some(Guard::One(Condition::Decided(TOKEN))),
        Some(Guard::Extended(Extended::Chained(tag()))),
    ];
    guards.map(|guard| Append::guarded(TOKEN, Color(1), guard, records()).unwrap()).into()
}
