//! [`StatsQuery`], [`StatsReport`] and [`DeleteColor`] as auxiliary values.

use bytes::Bytes;
use prost::Message as _;

use crate::api::{Answer, DeleteColor, Request, RequestId, StatsQuery, StatsReport, Tally};
use crate::ids::SeqNum;
use crate::record::UnixNanos;
use crate::wire::proto::{self, stats_report::Kind};

impl StatsQuery {
    /// The reserved number that identifies this request.
    pub const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 3);

    /// Encodes the query as a request.
    #[must_use]
    pub fn to_request(self, id: RequestId) -> Request {
        let query = proto::StatsQuery { upto: self.upto.to_raw() };
        Request::Aux { id, color: self.color, number: Self::NUMBER, set: Some(query.encode_to_vec().into()) }
    }

    /// Decodes the query from a request, if that carries one.
    #[must_use]
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Aux { color, number: Self::NUMBER, set: Some(bytes), .. } = request else { return None };
        Some(Self { color: *color, upto: SeqNum::from_raw(proto::StatsQuery::decode(&bytes[..]).ok()?.upto) })
    }
}

impl StatsReport {
    /// Encodes the report as an answer.
    #[must_use]
    pub fn to_answer(self, id: RequestId) -> Answer {
        let end =
            |(number, time): (SeqNum, _)| proto::TimedNumber { number: number.to_raw(), time: UnixNanos::to_raw(time) };
        let kind = match self {
            Self::Counted(Tally { records, bytes, first, last }) => {
                Kind::Counted(proto::Tally { records, bytes, first: first.map(end), last: last.map(end) })
            }
            Self::Counting(upto) => Kind::Counting(upto.to_raw()),
        };
        Answer::Aux { id, value: Some(proto::StatsReport { kind: Some(kind) }.encode_to_vec().into()) }
    }

    /// The report that the answer to a query carries. `None` from a node that does not know the query.
    #[must_use]
    pub fn of(answer: &Answer) -> Option<Self> {
        let Answer::Aux { value: Some(bytes), .. } = answer else { return None };
        let end = |end: proto::TimedNumber| (SeqNum::from_raw(end.number), UnixNanos::from_raw(end.time));
        Some(match proto::StatsReport::decode(&bytes[..]).ok()?.kind? {
            Kind::Counted(proto::Tally { records, bytes, first, last }) => {
                Self::Counted(Tally { records, bytes, first: first.map(end), last: last.map(end) })
            }
            Kind::Counting(upto) => Self::Counting(SeqNum::from_raw(upto)),
        })
    }
}

impl DeleteColor {
    /// The reserved number that identifies this request.
    pub const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 4);
    /// The required value, so that setting any other auxiliary value deletes nothing.
    const VALUE: &[u8] = b"delete this color";

    /// Encodes the deletion as a request.
    #[must_use]
    pub fn to_request(self, id: RequestId) -> Request {
        Request::Aux { id, color: self.color, number: Self::NUMBER, set: Some(Bytes::from_static(Self::VALUE)) }
    }

    /// Decodes the deletion from a request, if that carries one.
    #[must_use]
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Aux { color, number: Self::NUMBER, set: Some(value), .. } = request else { return None };
        (value == Self::VALUE).then_some(Self { color: *color })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Color;

    #[test]
    fn messages_are_distinct_from_other_values_and_echoes() {
        let (query, deletion) = (StatsQuery { color: Color(7), upto: SeqNum::MAX }, DeleteColor { color: Color(7) });
        let other = Request::Aux { id: 1, color: Color(7), number: DeleteColor::NUMBER, set: Some("x".into()) };
        let requests = [query.to_request(1), deletion.to_request(1), other];
        assert_eq!(requests.each_ref().map(StatsQuery::of), [Some(query), None, None]);
        assert_eq!(requests.each_ref().map(DeleteColor::of), [None, Some(deletion), None]);

        let Request::Aux { set: value, .. } = query.to_request(1) else { unreachable!() };
        assert_eq!(StatsReport::of(&Answer::Aux { id: 1, value }), None);
        let (first, last) = (Some((SeqNum::MIN, None)), Some((SeqNum::MAX, UnixNanos::from_raw(5))));
        let tallies = [Tally::default(), Tally { records: 2, bytes: 3, first, last }].map(StatsReport::Counted);
        for report in tallies.into_iter().chain([StatsReport::Counting(SeqNum::MIN)]) {
            assert_eq!(StatsReport::of(&report.to_answer(1)), Some(report));
        }
    }
}
