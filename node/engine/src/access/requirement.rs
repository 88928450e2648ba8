//! The right that each request needs.

use flexlog_protocol::internal::{AuxKind, AuxRequest, Request};
use flexlog_protocol::labels::LabelRequest;
use flexlog_protocol::quota::QuotaRequest;
use flexlog_protocol::{Color, Note};

use super::caller::Action;

/// The right that a request needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Requirement<'a> {
    /// None here. The request concerns only its own connection or session, or its handler checks the right.
    Nothing,
    /// The action on at least one color. The text names the request in the audit log.
    AnyColor(Action, &'static str),
    /// The action on the color of this name. The empty name stands for all colors.
    ByName(Action, &'a str),
    /// The action on the color with this id.
    ById(Action, Color),
    /// As `ById`, but neither rate-limited nor audited: the request accompanies one that was.
    Uncounted(Action, Color),
}

impl<'a> Requirement<'a> {
    /// The right that `request` needs. Besides, each append needs [`Action::Append`] on its own color.
    pub fn of(request: &'a Request) -> Self {
        match *request {
            Request::Ping { .. }
            | Request::Credit { .. }
            | Request::Unsubscribe { .. }
            | Request::Bind { .. }
            | Request::CloseSession { .. }
            | Request::Append(_) => Self::Nothing,
            Request::Status { .. } => Self::AnyColor(Action::Describe, "status"),
            Request::Colors { .. } => Self::AnyColor(Action::Describe, "list"),
            Request::OpenSession { .. } => Self::AnyColor(Action::Append, "open-session"),
            Request::Lookup { ref name, retention, .. } => {
                Self::ByName(if retention.is_nothing() { Action::Describe } else { Action::Manage }, name)
            }
            Request::Tail { color, .. } | Request::Stable { color, .. } | Request::Since { color, .. } => {
                Self::ById(Action::Describe, color)
            }
            Request::Read { color, .. }
            | Request::ReadNext { color, .. }
            | Request::ReadPrev { color, .. }
            | Request::SeekTime { color, .. }
            | Request::TagSlot { color, .. }
            | Request::ProducerState { color, .. }
            | Request::RemovedExtents { color, .. }
            | Request::Subscribe { color, .. } => Self::ById(Action::Read, color),
            Request::Trim { color, .. } | Request::Remove { color, .. } => Self::ById(Action::Trim, color),
            Request::ReleaseTags { color, .. } => Self::ById(Action::TrimTag, color),
            Request::Note { ref note, .. } => match *note {
                Note::Decide { .. } | Note::Forget { .. } => Self::AnyColor(Action::Resolve, "decide"),
                Note::TrimTag { color, .. } => Self::ById(Action::TrimTag, color),
                Note::Resolve { color, .. } => Self::ById(Action::Resolve, color),
            },
            Request::Aux { color, ref request, .. } => Self::of_aux(color, request),
        }
    }

    fn of_aux(color: Color, request: &'a AuxRequest) -> Self {
        match request {
            AuxRequest::Value { set: None, .. }
            | AuxRequest::PayloadFilter(_)
            | AuxRequest::Stats { .. }
            | AuxRequest::Malformed(AuxKind::PayloadFilter | AuxKind::Stats) => Self::ById(Action::Read, color),
            AuxRequest::Value { set: Some(_), .. } => Self::ById(Action::Annotate, color),
            AuxRequest::SpentTags => Self::ById(Action::ListTags, color),
            AuxRequest::StagedQuery(_) | AuxRequest::Malformed(AuxKind::StagedQuery) => {
                Self::Uncounted(Action::Append, color)
            }
            AuxRequest::DeleteColor | AuxRequest::Malformed(AuxKind::DeleteColor) => Self::ById(Action::Delete, color),
            AuxRequest::Locate => Self::ById(Action::Describe, color),
            // The server decodes an operation, which may then need less.
            AuxRequest::Shard(_)
            | AuxRequest::Operation(_)
            | AuxRequest::Malformed(AuxKind::Shard | AuxKind::Operation) => Self::ByName(Action::Manage, ""),
            // The right depends on the command, so its handler checks it.
            AuxRequest::Access(_) => Self::Nothing,
            AuxRequest::Quota(QuotaRequest::Tags) => Self::ById(Action::Describe, color),
            AuxRequest::Quota(_) => Self::Uncounted(Action::Append, color),
            AuxRequest::Labels(request) => match &**request {
                LabelRequest::Get(color) => Self::ById(Action::Describe, *color),
                LabelRequest::Replace { color, .. } => Self::ById(Action::Manage, *color),
                LabelRequest::Create { name, .. } => Self::ByName(Action::Create, name),
                LabelRequest::List { .. } => Self::AnyColor(Action::Describe, "list"),
            },
            AuxRequest::CheckExtensions => Self::AnyColor(Action::Append, "open-session"),
            AuxRequest::Unknown { .. } => Self::ById(Action::Manage, color),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::mem::discriminant;
    use std::sync::Arc;

    use bytes::Bytes;
    use flexlog_protocol::access::AccessRequest;
    use flexlog_protocol::api::{
        AppendRequest, BoundChange, DeleteColor, PayloadFilter, Placement, Request, RetentionChange, SpentTags,
        StagedQuery, StatsQuery,
    };
    use flexlog_protocol::internal;
    use flexlog_protocol::transfer::{Ask, Locate, Operation, ShardRequest};
    use flexlog_protocol::{SeqNum, SessionId, ShardId, Tag, Token};
    use uuid::Uuid;

    use super::Action::{Annotate, Append, Delete, Describe, ListTags, Manage, Read, Resolve, Trim, TrimTag};
    use super::Requirement::{AnyColor, ById, ByName, Nothing, Uncounted};
    use super::*;

    const COLOR: Color = Color(7);

    fn aux(id: u64, color: Color, below_max: u64, set: Option<&'static str>) -> Request {
        Request::Aux { id, color, number: SeqNum::from_raw(u64::MAX - below_max), set: set.map(Bytes::from) }
    }

    /// One request of every variant, with the right that it needs.
    fn every_variant() -> Vec<(Request, Requirement<'static>)> {
        let id = 5;
        let color = COLOR;
        let shard = ShardId(1);
        let session = SessionId::default();
        let number = SeqNum::MIN;
        let tag = Tag::new("t").unwrap();
        let decision = Token { shard, session, seq: 1 };
        let lookup = |retention| Request::Lookup { id, name: "a".into(), create: None, retention };
        let note = |note| Request::Note { id, shard, note };
        let append = AppendRequest { shard, session, low: 1, members: Vec::new(), appends: Vec::new() };
        let unlimited = RetentionChange { max_bytes: BoundChange::Remove, ..RetentionChange::default() };
        let replace = LabelRequest::Replace { color, change: 1, expected: [].into(), labels: [].into() };
        let create = LabelRequest::Create { name: "a".into(), placement: Placement::default(), labels: [].into() };
        vec![
            (lookup(RetentionChange::default()), ByName(Describe, "a")),
            (lookup(unlimited), ByName(Manage, "a")),
            (Request::Colors { id, after: Some("a".into()) }, AnyColor(Describe, "list")),
            (Request::Status { id }, AnyColor(Describe, "status")),
            (Request::Ping { id }, Nothing),
            (Request::OpenSession { id, shard, nonce: Uuid::from_u128(1) }, AnyColor(Append, "open-session")),
            (Request::CloseSession { shard, session: SessionId { lsn: flexlog_protocol::Lsn(1), ..session } }, Nothing),
            (Request::bind(shard), Nothing),
            (Request::Append(Arc::new(append)), Nothing),
            (Request::Read { id, color, number, wait_micros: 1 }, ById(Read, color)),
            (Request::ReadNext { id, color, tag: None, from: number, wait_micros: 1 }, ById(Read, color)),
            (Request::ReadPrev { id, color, tag: None, upto: number, wait_micros: 1 }, ById(Read, color)),
            (Request::Tail { id, color }, ById(Describe, color)),
            (Request::Trim { id, color, upto: number }, ById(Trim, color)),
            (note(Note::Decide { decision, commit: true }), AnyColor(Resolve, "decide")),
            (note(Note::Forget { decision }), AnyColor(Resolve, "decide")),
            (note(Note::Resolve { color, decision, commit: true }), ById(Resolve, color)),
            (note(Note::TrimTag { color, tag: tag.clone(), upto: number, forget: false }), ById(TrimTag, color)),
            (Request::Since { id, color, unix_secs: 1 }, ById(Describe, color)),
            (Request::Subscribe { id, color, tag: None, from: number, credit: 1 }, ById(Read, color)),
            (Request::Credit { id, bytes: 1 }, Nothing),
            (Request::Unsubscribe { id }, Nothing),
            (aux(id, color, 256, None), ById(Read, color)),
            (aux(id, color, 256, Some("x")), ById(Annotate, color)),
            (SpentTags::request(id, color), ById(ListTags, color)),
            (PayloadFilter { subscription: 3, tags: vec![tag] }.to_request(color), ById(Read, color)),
            (StagedQuery { shard, session, seqs: vec![1, 2] }.to_request(color), Uncounted(Append, color)),
            (StatsQuery { color, upto: number }.to_request(id), ById(Read, color)),
            (DeleteColor { color }.to_request(id), ById(Delete, color)),
            (ShardRequest { shard, ask: Ask::Release(1) }.to_request(id), ByName(Manage, "")),
            (Locate { color }.to_request(id), ById(Describe, color)),
            (Operation("{}".into()).to_request(id), ByName(Manage, "")),
            (AccessRequest::Authenticate("token".into()).into_request(id), Nothing),
            (AccessRequest::Administer("{}".into()).into_request(id), Nothing),
            (QuotaRequest::Tags.to_request(id, color), ById(Describe, color)),
            (QuotaRequest::Peek.to_request(id, color), Uncounted(Append, color)),
            (
                QuotaRequest::Announce { records: 1, bytes: 2, is_forced: true }.to_request(id, color),
                Uncounted(Append, color),
            ),
            (LabelRequest::Get(color).to_request(id), ById(Describe, color)),
            (replace.to_request(id), ById(Manage, color)),
            (create.to_request(id), ByName(Action::Create, "a")),
            (LabelRequest::List { after: None }.to_request(id), AnyColor(Describe, "list")),
            (AuxRequest::CheckExtensions.encode(id, Color(0)), AnyColor(Append, "open-session")),
            (aux(id, color, 200, None), ById(Manage, color)),
            (aux(id, color, 4, None), ById(Delete, color)),
        ]
    }

    #[test]
    fn removing_records_needs_the_right_to_trim() {
        let remove = internal::Request::Remove { id: 1, color: COLOR, ranges: Vec::new() };
        assert_eq!(Requirement::of(&remove), ById(Trim, COLOR));
        assert_eq!(Requirement::of(&internal::Request::RemovedExtents { id: 1, color: COLOR }), ById(Read, COLOR));
    }

    #[test]
    fn requests_about_tag_slots_need_their_rights() {
        let release = internal::Request::ReleaseTags { id: 1, color: COLOR, tags: Vec::new(), upto: SeqNum::MIN };
        assert_eq!(Requirement::of(&release), ById(TrimTag, COLOR));
        let slot = internal::Request::TagSlot { id: 1, color: COLOR, tag: Tag::new("t").unwrap() };
        assert_eq!(Requirement::of(&slot), ById(Read, COLOR));
    }

    #[test]
    fn every_variant_round_trips_and_needs_its_right() {
        let mut variants = rustc_hash::FxHashSet::default();
        let mut aux_variants = rustc_hash::FxHashSet::default();
        for (request, right) in every_variant() {
            let decoded = internal::Request::from(request.clone());
            assert_eq!(Requirement::of(&decoded), right, "{request:?}");
            variants.insert(discriminant(&decoded));
            if let internal::Request::Aux { request, .. } = &decoded {
                aux_variants.insert(discriminant(request));
            }
            assert_eq!(Request::from(decoded), request);
        }
        assert_eq!((variants.len(), aux_variants.len()), (19, 15));
    }

    /// The rights of release 0.1.0, by the fields on the wire.
    fn released_right(id: u64, color: Color, below_max: u64, has_value: bool) -> Requirement<'static> {
        match below_max {
            64 | 65 if color == Color(0) && has_value => Nothing,
            // Unassigned in that release.
            68 if color == Color(0) && !has_value => AnyColor(Append, "open-session"),
            2 if id == 0 => Uncounted(Append, color),
            1 | 3 => ById(Read, color),
            0 if !has_value => ById(ListTags, color),
            4 => ById(Delete, color),
            6 => ById(Describe, color),
            5 | 7 => ByName(Manage, ""),
            0..=255 => ById(Manage, color),
            _ => ById(if has_value { Annotate } else { Read }, color),
        }
    }

    #[test]
    fn every_reserved_number_needs_its_released_right_also_when_malformed_or_relayed() {
        for below_max in 0..=257 {
            for (id, color) in [(0, Color(0)), (0, COLOR), (5, Color(0)), (5, COLOR)] {
                for set in [None, Some(""), Some("x"), Some("delete this color")] {
                    let request = aux(id, color, below_max, set);
                    let decoded = internal::Request::from(request.clone());
                    let right = released_right(id, color, below_max, set.is_some());
                    assert_eq!(Requirement::of(&decoded), right, "{request:?}");
                    let relayed = internal::Request::from(Request::from(decoded.clone()));
                    assert_eq!(relayed, decoded, "{request:?}");
                }
            }
        }
    }
}
