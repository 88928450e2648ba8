//! What travels as the auxiliary value of a number that no record has: [`SpentTags`] and [`PayloadFilter`].

use bytes::Bytes;
use prost::Message as _;

use super::convert::Wire;
use super::{WireError, proto};
use crate::api::{PayloadFilter, Request, SpentTags};
use crate::ids::{Color, SeqNum};
use crate::record::Tag;

wire! { SpentTags { point, tags } }

impl SpentTags {
    /// As the value beside a number.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.to_wire().encode_to_vec().into()
    }

    /// Reads what [`SpentTags::to_bytes`] gave.
    ///
    /// # Errors
    /// It is something else.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, WireError> {
        Self::from_wire(proto::SpentTags::decode(bytes)?)
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_written_is_read() {
        for tags in [vec![], vec![Tag::new("a").unwrap(), Tag::new(vec![0, 255]).unwrap()]] {
            let spent = SpentTags { point: SeqNum::from_raw(7), tags };
            assert_eq!(SpentTags::from_bytes(spent.to_bytes()).unwrap(), spent);
        }
        assert!(SpentTags::from_bytes(Bytes::from_static(b"\xff")).is_err());
    }
}
