//! Notes, and the decisions that they name, on the wire.

use super::convert::{Wire, ensure};
use super::{MAX_SEQ, WireError, proto};
use crate::entry::Note;
use crate::ids::Token;

wire! {
    Token as proto::Decision, required: "a record waits for no decision", check: check_decision;
    Self { shard, session, seq } <=> Proto { shard, session, seq, commit, color }, with commit = false, with color = 0;
}

wire! {
    Note as proto::note::Kind, required: "unknown note type", check: check_note;
    Self::Decide { decision: Token { shard, session, seq }, commit }
        <=> Proto::Decide(proto::Decision { shard, session, seq, commit, color }), with color = 0;
    Self::Resolve { color, decision: Token { shard, session, seq }, commit }
        <=> Proto::Resolve(proto::Decision { shard, session, seq, commit, color });
    Self::Forget { decision } <=> Proto::Forget(decision);
    Self::TrimTag { color, tag, upto, forget } <=> Proto::TrimTag(proto::TagTrim { color, tag, upto, forget });
}

impl Wire<proto::Note> for Note {
    fn to_wire(&self) -> proto::Note {
        proto::Note { kind: self.to_wire() }
    }

    fn from_wire(wire: proto::Note) -> Result<Self, WireError> {
        Wire::from_wire(wire.kind)
    }
}

required!(Note as proto::Note, "a note request has no note");

fn check_decision(decision: &Token) -> Result<(), WireError> {
    ensure(decision.seq <= MAX_SEQ, "a decision's seq must be at most 2^63 - 1")
}

fn check_note(note: &Note) -> Result<(), WireError> {
    match note {
        Note::Decide { decision, .. } | Note::Resolve { decision, .. } => check_decision(decision),
        Note::Forget { .. } | Note::TrimTag { .. } => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::ids::{Color, Epoch, Lsn, SeqNum, SessionId, ShardId};
    use crate::record::Tag;
    use proptest::prelude::*;

    pub(in crate::wire) fn decision() -> impl Strategy<Value = Token> {
        (any::<u32>(), any::<u32>(), any::<u64>(), 0..=MAX_SEQ).prop_map(|(shard, epoch, lsn, seq)| {
            let session = SessionId { epoch: Epoch(epoch), lsn: Lsn(lsn) };
            Token { shard: ShardId(shard), session, seq }
        })
    }

    pub(in crate::wire) fn note() -> impl Strategy<Value = Note> {
        let tag = proptest::collection::vec(any::<u8>(), 0..65).prop_map(|bytes| Tag::new(bytes).unwrap());
        prop_oneof![
            (decision(), any::<bool>()).prop_map(|(decision, commit)| Note::Decide { decision, commit }),
            (any::<u64>(), decision(), any::<bool>()).prop_map(|(color, decision, commit)| Note::Resolve {
                color: Color(color),
                decision,
                commit
            }),
            decision().prop_map(|decision| Note::Forget { decision }),
            (any::<u64>(), tag, any::<u64>(), any::<bool>()).prop_map(|(color, tag, upto, forget)| Note::TrimTag {
                color: Color(color),
                tag,
                upto: SeqNum::from_raw(upto),
                forget
            }),
        ]
    }
}
