//! Answers that travel as an [`api::Answer::Aux`].

use crate::access::AppendNotice;
use crate::api::{self, SpentTags, StagedReport, StatsReport};
use crate::internal::{Answer, AuxRequest, Request};
use crate::labels::LabelReply;
use crate::quota::QuotaRequest;

/// The message in an auxiliary answer with a reserved id, which no request awaits.
pub(crate) fn unsolicited(answer: &api::Answer) -> Option<Answer> {
    StagedReport::of(answer).map(Answer::Staged).or_else(|| AppendNotice::of(answer).map(Answer::AppendNotice))
}

impl Answer {
    /// Decodes a reply whose type follows only from its request. The reply of a node that does not know the request
    /// stays an [`Answer::Aux`].
    #[must_use]
    pub fn in_reply_to(self, request: &Request) -> Self {
        let (&Self::Aux { id, value: Some(ref value) }, Request::Aux { request, .. }) = (&self, request) else {
            return self;
        };
        let wire = &api::Answer::Aux { id, value: Some(value.clone()) };
        let reply = match request {
            AuxRequest::Stats { .. } => StatsReport::of(wire).map(|report| Self::Stats { id, report }),
            AuxRequest::Labels(_) => LabelReply::of(wire).map(|reply| Self::Labels { id, reply }),
            AuxRequest::Quota(_) => QuotaRequest::count_in(wire).map(|count| Self::Quota { id, count }),
            AuxRequest::SpentTags => {
                SpentTags::from_bytes(value.clone()).ok().map(|spent| Self::SpentTags { id, spent })
            }
            _ => None,
        };
        reply.unwrap_or(self)
    }
}

impl SpentTags {
    pub(crate) fn to_answer(&self, id: api::RequestId) -> api::Answer {
        api::Answer::Aux { id, value: Some(self.to_bytes()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::Extends;
    use crate::labels::LabelRequest;
    use crate::{Color, SeqNum};

    #[test]
    fn a_reply_is_decoded_by_its_request_and_an_echo_is_not() {
        let (id, color, number) = (7, Color(1), SeqNum::from_raw(9));
        for (request, reply) in [
            (AuxRequest::Stats { upto: number }, Answer::Stats { id, report: StatsReport::Counting(number) }),
            (AuxRequest::Labels(LabelRequest::Get(color).into()), Answer::Labels { id, reply: LabelReply::default() }),
            (AuxRequest::Quota(QuotaRequest::Tags), Answer::Quota { id, count: 3 }),
            (AuxRequest::SpentTags, Answer::SpentTags { id, spent: SpentTags { point: number, tags: Vec::new() } }),
        ] {
            let api::Request::Aux { set: value, .. } = request.clone().encode(id, color) else { panic!("{request:?}") };
            let (request, echo) = (request.about(id, color), Answer::Aux { id, value });
            assert_eq!(echo.clone().in_reply_to(&request), echo);
            let released: api::Answer = reply.clone().into_released().unwrap();
            assert_eq!(Answer::from(released).in_reply_to(&request), reply);
        }
    }
}
