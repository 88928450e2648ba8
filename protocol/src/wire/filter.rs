//! [`PayloadFilter`] as a request.

use prost::Message as _;

use super::proto;
use crate::api::{PayloadFilter, Request};
use crate::ids::{Color, SeqNum};
use crate::record::Tag;

impl PayloadFilter {
    /// The number that its request is about.
    pub const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 1);
    /// The most tags of one.
    pub const MAX_TAGS: usize = 32;

    /// The request that carries it. No answer is awaited.
    #[must_use]
    pub fn to_request(&self, color: Color) -> Request {
        let tags = self.tags.iter().take(Self::MAX_TAGS).map(|tag| tag.as_bytes().clone()).collect();
        let filter = proto::PayloadFilter { subscription: self.subscription, tags };
        Request::Aux { id: 0, color, number: Self::NUMBER, set: Some(filter.encode_to_vec().into()) }
    }

    /// The filter that a request carries, if it does.
    #[must_use]
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Aux { id: 0, number: Self::NUMBER, set: Some(bytes), .. } = request else { return None };
        let proto::PayloadFilter { subscription, tags } = proto::PayloadFilter::decode(&bytes[..]).ok()?;
        let tags = tags.into_iter().take(Self::MAX_TAGS).map(|tag| Tag::new(tag).ok()).collect::<Option<_>>()?;
        Some(Self { subscription, tags })
    }
}
