//! Messages that travel as the auxiliary value of a reserved number: [`SpentTags`], [`PayloadFilter`], [`StagedQuery`]
//! and [`StagedReport`].

use bytes::Bytes;
use prost::Message as _;

use crate::api::{Answer, PayloadFilter, Request, RequestId, SpentTags, StagedQuery, StagedReport};
use crate::ids::{Color, SeqNum};
use crate::record::Tag;
use crate::wire::convert::Wire;
use crate::wire::{WireError, proto};

wire! { SpentTags { point, tags } }

impl SpentTags {
    /// The reserved number that identifies this request.
    pub(crate) const NUMBER: SeqNum = SeqNum::MAX;

    /// The request for the spent tags of `color`.
    #[must_use]
    pub fn request(id: RequestId, color: Color) -> Request {
        Request::Aux { id, color, number: Self::NUMBER, set: None }
    }

    /// Encodes the spent tags as an auxiliary value.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.to_wire().encode_to_vec().into()
    }

    /// Decodes the output of [`SpentTags::to_bytes`].
    ///
    /// # Errors
    /// The bytes are not a valid encoding.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, WireError> {
        Self::from_wire(proto::SpentTags::decode(bytes)?)
    }
}

impl PayloadFilter {
    /// The reserved number that identifies this request.
    pub const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 1);
    /// The most tags in a filter.
    pub const MAX_TAGS: usize = 32;

    /// Encodes the filter as a request. No answer is awaited.
    #[must_use]
    pub fn to_request(&self, color: Color) -> Request {
        let tags = self.tags.iter().take(Self::MAX_TAGS).map(|tag| tag.as_bytes().clone()).collect();
        let filter = proto::PayloadFilter { subscription: self.subscription, tags };
        Request::Aux { id: 0, color, number: Self::NUMBER, set: Some(filter.encode_to_vec().into()) }
    }

    /// Decodes the filter from a request, if that carries one.
    #[must_use]
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Aux { id: 0, number: Self::NUMBER, set: Some(bytes), .. } = request else { return None };
        let proto::PayloadFilter { subscription, tags } = proto::PayloadFilter::decode(&bytes[..]).ok()?;
        let tags = tags.into_iter().take(Self::MAX_TAGS).map(|tag| Tag::new(tag).ok()).collect::<Option<_>>()?;
        Some(Self { subscription, tags })
    }
}

wire! { StagedQuery { shard, session, seqs } }

impl StagedQuery {
    /// The reserved number that identifies this request.
    pub const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 2);
    /// The most seqs in a query, so that it fits into an auxiliary value.
    pub const MAX_SEQS: usize = 400;

    /// Encodes the query as a request, with the color of one of the appends. No answer is awaited.
    #[must_use]
    pub fn to_request(&self, color: Color) -> Request {
        Request::Aux { id: 0, color, number: Self::NUMBER, set: Some(self.to_wire().encode_to_vec().into()) }
    }

    /// Decodes the query from a request, if that carries one.
    #[must_use]
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Aux { id: 0, number: Self::NUMBER, set: Some(bytes), .. } = request else { return None };
        Self::from_wire(proto::StagedQuery::decode(&bytes[..]).ok()?).ok()
    }
}

wire! { StagedReport { shard, session, seqs, members, view } }

impl StagedReport {
    /// The id of the answer that carries a report. It differs from the query's id, which an older node echoes.
    const ID: RequestId = RequestId::MAX;

    /// Encodes the report as an answer.
    #[must_use]
    pub fn to_answer(&self) -> Answer {
        Answer::Aux { id: Self::ID, value: Some(self.to_wire().encode_to_vec().into()) }
    }

    /// Decodes the report from an answer, if that carries one.
    #[must_use]
    pub fn of(answer: &Answer) -> Option<Self> {
        let Answer::Aux { id: Self::ID, value: Some(bytes) } = answer else { return None };
        Self::from_wire(proto::StagedReport::decode(&bytes[..]).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Lsn, ReplicaId, SessionId, ShardId, View, ViewNumber};
    use crate::limits::MAX_AUX_BYTES;
    use crate::wire::MAX_SEQ;

    #[test]
    fn largest_query_fits_and_its_echo_is_not_a_report() {
        let (shard, session) = (ShardId(u32::MAX), SessionId { epoch: Epoch(u32::MAX), lsn: Lsn(MAX_SEQ) });
        let query = StagedQuery { shard, session, seqs: vec![MAX_SEQ; StagedQuery::MAX_SEQS] };
        let request = query.to_request(Color(1));
        assert_eq!(StagedQuery::of(&request), Some(query));
        let Request::Aux { id, set: Some(value), .. } = request else { panic!("{request:?}") };
        assert!(value.len() <= MAX_AUX_BYTES);
        assert_eq!(StagedReport::of(&Answer::Aux { id, value: Some(value) }), None);

        let view = View { number: ViewNumber(2), members: vec![ReplicaId(1), ReplicaId(3)] };
        let report = StagedReport { shard, session, seqs: vec![4, 7], members: vec![ReplicaId(3)], view };
        assert_eq!(StagedReport::of(&report.to_answer()), Some(report));
    }

    #[test]
    fn spent_tags_round_trip() {
        for tags in [vec![], vec![Tag::new("a").unwrap(), Tag::new(vec![0, 255]).unwrap()]] {
            let spent = SpentTags { point: SeqNum::from_raw(7), tags };
            assert_eq!(SpentTags::from_bytes(spent.to_bytes()).unwrap(), spent);
        }
        assert!(SpentTags::from_bytes(Bytes::from_static(b"\xff")).is_err());
    }
}
