//! Answers that travel as an auxiliary value.
//!
//! ```text
//! append notice   color u64, little-endian, then the text
//! quota           count u64, little-endian
//! ```

use bytes::{Buf as _, Bytes};
use prost::Message as _;

use crate::access::AppendNotice;
use crate::api::{Answer, Request, RequestId, SpentTags, StatsReport, Tally};
use crate::labels::LabelReply;
use crate::wire::WireError;
use crate::wire::convert::Wire;
use crate::wire::proto::{self, stats_report::Kind};
use crate::{Color, SeqNum, UnixNanos};

/// The id of the answer that carries an [`AppendNotice`]. No request has this id.
pub(in crate::wire) const NOTICE_ID: RequestId = RequestId::MAX - 64;

wire! { SpentTags { point, tags } }

pub(in crate::wire) fn encode_notice(notice: &AppendNotice) -> Vec<u8> {
    [&notice.color.0.to_le_bytes(), notice.why.as_bytes()].concat()
}

pub(in crate::wire) fn decode(id: RequestId, value: Option<Bytes>) -> Answer {
    if let (NOTICE_ID, Some(mut rest)) = (id, value.as_deref())
        && let Ok(color) = rest.try_get_u64_le()
    {
        return Answer::AppendNotice(AppendNotice {
            color: Color(color),
            why: String::from_utf8_lossy(rest).into_owned(),
        });
    }
    Answer::Aux { id, value }
}

pub(in crate::wire) fn encode_stats(report: StatsReport) -> Vec<u8> {
    let end =
        |(number, time): (SeqNum, _)| proto::TimedNumber { number: number.to_raw(), time: UnixNanos::to_raw(time) };
    let kind = match report {
        StatsReport::Counted(Tally { records, bytes, first, last }) => {
            Kind::Counted(proto::Tally { records, bytes, first: first.map(end), last: last.map(end) })
        }
        StatsReport::Counting(upto) => Kind::Counting(upto.to_raw()),
    };
    proto::StatsReport { kind: Some(kind) }.encode_to_vec()
}

fn decode_stats(value: &[u8]) -> Option<StatsReport> {
    let end = |end: proto::TimedNumber| (SeqNum::from_raw(end.number), UnixNanos::from_raw(end.time));
    Some(match proto::StatsReport::decode(value).ok()?.kind? {
        Kind::Counted(proto::Tally { records, bytes, first, last }) => {
            StatsReport::Counted(Tally { records, bytes, first: first.map(end), last: last.map(end) })
        }
        Kind::Counting(upto) => StatsReport::Counting(SeqNum::from_raw(upto)),
    })
}

impl Answer {
    /// Finishes decoding a reply whose type follows only from its request. Any other answer stays as it is.
    #[doc(hidden)]
    #[must_use]
    pub fn in_reply_to(self, request: &Request) -> Self {
        let &Self::Aux { id, value: Some(ref value) } = &self else { return self };
        let reply = match request {
            Request::Stats { .. } => decode_stats(value).map(|report| Self::Stats { id, report }),
            Request::Labels { .. } => LabelReply::decode(value).map(|reply| Self::Labels { id, reply }),
            Request::Quota { .. } => {
                value[..].try_into().ok().map(|count| Self::Quota { id, count: u64::from_le_bytes(count) })
            }
            Request::SpentTags { .. } => {
                let spent = proto::SpentTags::decode(value.clone()).ok().and_then(|it| Wire::from_wire(it).ok());
                spent.map(|spent| Self::SpentTags { id, spent })
            }
            _ => None,
        };
        reply.unwrap_or(self)
    }
}
