//! The right that each request needs.

use flexlog_protocol::api::Request;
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
            | Request::Unknown { .. }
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
            Request::CreateColor { ref color, .. } => {
                Self::ByName(if color.retention.is_unlimited() { Action::Create } else { Action::Manage }, &color.name)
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
            Request::Aux { color, set: None, .. } | Request::Stats { color, .. } => Self::ById(Action::Read, color),
            Request::Aux { color, set: Some(_), .. } => Self::ById(Action::Annotate, color),
            Request::PayloadFilter { color, .. } => Self::ById(Action::Read, color),
            Request::SpentTags { color, .. } => Self::ById(Action::ListTags, color),
            Request::DeleteColor { color, .. } => Self::ById(Action::Delete, color),
            Request::Locate { color, .. } => Self::ById(Action::Describe, color),
            // The server decodes an operation, which may then need less.
            Request::Shard { .. } | Request::Operation { .. } => Self::ByName(Action::Manage, ""),
            // The right depends on the command, so its handler checks it.
            Request::Access { .. } => Self::Nothing,
            Request::Quota { color, request: QuotaRequest::Tags, .. } => Self::ById(Action::Describe, color),
            Request::Quota { color, .. } => Self::Uncounted(Action::Append, color),
            Request::Labels { ref request, .. } => match &**request {
                LabelRequest::Get(color) => Self::ById(Action::Describe, *color),
                LabelRequest::Replace { color, .. } => Self::ById(Action::Manage, *color),
                LabelRequest::Create { name, .. } => Self::ByName(Action::Create, name),
                LabelRequest::List { .. } => Self::AnyColor(Action::Describe, "list"),
            },
            Request::CheckExtensions { .. } => Self::AnyColor(Action::Append, "open-session"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flexlog_protocol::access::AccessRequest;
    use flexlog_protocol::api::{AppendRequest, BoundChange, NewColor, Placement, Retention, RetentionChange};
    use flexlog_protocol::transfer::{Ask, ShardRequest};
    use flexlog_protocol::{SeqNum, SessionId, ShardId, Tag, Token};
    use uuid::Uuid;

    use super::Action::{Annotate, Append, Delete, Describe, ListTags, Manage, Read, Resolve, Trim, TrimTag};
    use super::Requirement::{AnyColor, ById, ByName, Nothing, Uncounted};
    use super::*;

    const COLOR: Color = Color(7);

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
        let new_color = |max_bytes| {
            let (placement, retention) = (Placement::default(), Retention { max_age_secs: None, max_bytes });
            let color = NewColor { name: "a".into(), placement, retention, labels: [].into(), creator: 1 };
            Request::CreateColor { id, color: Box::new(color) }
        };
        vec![
            (new_color(None), ByName(Action::Create, "a")),
            (new_color(Some(std::num::NonZeroU64::MIN)), ByName(Manage, "a")),
            (lookup(RetentionChange::default()), ByName(Describe, "a")),
            (lookup(unlimited), ByName(Manage, "a")),
            (Request::Colors { id, after: Some("a".into()) }, AnyColor(Describe, "list")),
            (Request::Status { id }, AnyColor(Describe, "status")),
            (Request::Ping { id }, Nothing),
            (
                Request::OpenSession { id, shard, nonce: Uuid::from_u128(1), early: true },
                AnyColor(Append, "open-session"),
            ),
            (Request::CloseSession { shard, session: SessionId { lsn: flexlog_protocol::Lsn(1), ..session } }, Nothing),
            (Request::Bind { shard }, Nothing),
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
            (Request::Aux { id, color, number, set: None }, ById(Read, color)),
            (Request::Aux { id, color, number, set: Some("x".into()) }, ById(Annotate, color)),
            (Request::SpentTags { id, color }, ById(ListTags, color)),
            (Request::PayloadFilter { color, subscription: 3, tags: vec![tag] }, ById(Read, color)),
            (Request::Stats { id, color, upto: number }, ById(Read, color)),
            (Request::DeleteColor { id, color }, ById(Delete, color)),
            (
                Request::Shard { id, request: Box::new(ShardRequest { shard, ask: Ask::Release(1) }) },
                ByName(Manage, ""),
            ),
            (Request::Locate { id, color }, ById(Describe, color)),
            (Request::Operation { id, json: "{}".into() }, ByName(Manage, "")),
            (Request::Access { id, request: AccessRequest::Authenticate("token".into()) }, Nothing),
            (Request::Access { id, request: AccessRequest::Administer("{}".into()) }, Nothing),
            (Request::Quota { id, color, request: QuotaRequest::Tags }, ById(Describe, color)),
            (Request::Quota { id, color, request: QuotaRequest::Peek }, Uncounted(Append, color)),
            (
                Request::Quota { id, color, request: QuotaRequest::Announce { records: 1, bytes: 2, is_forced: true } },
                Uncounted(Append, color),
            ),
            (Request::Labels { id, request: Box::new(LabelRequest::Get(color)) }, ById(Describe, color)),
            (Request::Labels { id, request: Box::new(replace) }, ById(Manage, color)),
            (Request::Labels { id, request: Box::new(create) }, ByName(Action::Create, "a")),
            (Request::Labels { id, request: Box::new(LabelRequest::List { after: None }) }, AnyColor(Describe, "list")),
            (Request::CheckExtensions { id }, AnyColor(Append, "open-session")),
            (Request::Unknown { id }, Nothing),
        ]
    }

    #[test]
    fn removing_records_needs_the_right_to_trim() {
        let remove = Request::Remove { id: 1, color: COLOR, ranges: Vec::new() };
        assert_eq!(Requirement::of(&remove), ById(Trim, COLOR));
        assert_eq!(Requirement::of(&Request::RemovedExtents { id: 1, color: COLOR }), ById(Read, COLOR));
    }

    #[test]
    fn requests_about_tag_slots_need_their_rights() {
        let release = Request::ReleaseTags { id: 1, color: COLOR, tags: Vec::new(), upto: SeqNum::MIN };
        assert_eq!(Requirement::of(&release), ById(TrimTag, COLOR));
        let slot = Request::TagSlot { id: 1, color: COLOR, tag: Tag::new("t").unwrap() };
        assert_eq!(Requirement::of(&slot), ById(Read, COLOR));
    }

    #[test]
    fn every_variant_needs_its_right() {
        for (request, right) in every_variant() {
            assert_eq!(Requirement::of(&request), right, "{request:?}");
        }
    }
}
