//! The requests of [`crate::transfer`] as auxiliary values, and an import's placement as two conditions. Stores and the
//! digests of appends have a placement in that form too.

use prost::Message as _;

use crate::api::{Request, RequestId};
use crate::transfer::{Locate, Operation, Placement, ShardRequest};
use crate::wire::convert::Wire;
use crate::wire::proto;
use crate::{Color, Condition, Extended, Guard, SeqNum};

impl Placement {
    /// Encodes the placement as a guard.
    #[must_use]
    pub fn to_guard(self) -> Guard {
        Guard::Extended(Extended::All(vec![Condition::Tail(self.after), Condition::Tail(self.first)]))
    }

    /// Decodes the placement from a guard, if it carries one.
    #[must_use]
    pub fn of(guard: &Guard) -> Option<Self> {
        let [Condition::Tail(after), Condition::Tail(first)] = *guard.conditions() else { return None };
        Some(Self { after, first })
    }
}

impl ShardRequest {
    /// The reserved number that identifies this request.
    pub const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 5);

    /// Encodes the shard request as a request with an auxiliary value.
    #[must_use]
    pub fn to_request(&self, id: RequestId) -> Request {
        Request::Aux { id, color: Color(0), number: Self::NUMBER, set: Some(self.to_wire().encode_to_vec().into()) }
    }

    /// Decodes the shard request that `request` carries, if any.
    #[must_use]
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Aux { color: Color(0), number: Self::NUMBER, set: Some(bytes), .. } = request else { return None };
        Self::from_wire(proto::ShardRequest::decode(&bytes[..]).ok()?).ok()
    }
}

impl Locate {
    /// The reserved number that identifies this request.
    pub const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 6);

    /// Encodes the lookup as a request. A node that does not support it answers with an empty `Aux`, or fails.
    #[must_use]
    pub fn to_request(self, id: RequestId) -> Request {
        Request::Aux { id, color: self.color, number: Self::NUMBER, set: None }
    }

    /// The `Locate` that a request carries, if any.
    #[must_use]
    pub fn of(request: &Request) -> Option<Self> {
        let Request::Aux { color, number: Self::NUMBER, .. } = request else { return None };
        Some(Self { color: *color })
    }
}

impl Operation {
    /// The reserved number that identifies this request.
    pub const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 7);

    /// Encodes the operation as a request.
    #[must_use]
    pub fn to_request(&self, id: RequestId) -> Request {
        Request::Aux { id, color: Color(0), number: Self::NUMBER, set: Some(self.0.clone()) }
    }
}
