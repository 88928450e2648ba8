//! The members of a group in one generation.

use std::time::Duration;

use bytes::Bytes;

use crate::wire::{Decoded, Reader, Writer};

/// The memory that a member takes besides its texts and bytes.
pub(crate) const MEMBER_OVERHEAD_BYTES: usize = 512;

/// A member's id, and the id that a static member keeps across restarts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Identity {
    pub id: String,
    pub instance: Option<String>,
}

/// What is known of a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Profile {
    pub identity: Identity,
    pub client_id: String,
    pub host: String,
    pub session_timeout: Duration,
    pub rebalance_timeout: Duration,
    /// The assignment strategies that it supports, best first, each with its subscription.
    pub protocols: Vec<(String, Bytes)>,
    pub assignment: Bytes,
}

impl Profile {
    pub fn supports(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|(name, _)| name == protocol)
    }

    pub fn metadata(&self, protocol: &str) -> Bytes {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, bytes)| bytes.clone()).unwrap_or_default()
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        let protocols: usize = self.protocols.iter().map(|(name, metadata)| 64 + name.len() + metadata.len()).sum();
        let ids =
            self.identity.id.len() + self.identity.instance.as_ref().map_or(0, String::len) + self.client_id.len();
        MEMBER_OVERHEAD_BYTES + ids + protocols + self.assignment.len()
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Membership {
    pub generation: i32,
    pub protocol_type: String,
    pub protocol: String,
    pub leader: String,
    pub members: Vec<Profile>,
}

/// The response to a member that has joined.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Joined {
    pub generation: i32,
    pub protocol_type: String,
    pub protocol: String,
    pub leader: String,
    pub member_id: String,
    /// Only for the leader: each member with its subscription.
    pub members: Vec<(Identity, Bytes)>,
}

impl Membership {
    /// The memory that it takes, which is more than its encoding.
    pub fn bytes(&self) -> usize {
        let texts = self.protocol_type.len() + self.protocol.len() + self.leader.len();
        texts + self.members.iter().map(Profile::bytes).sum::<usize>()
    }

    pub fn encode<'w>(&self, w: &'w mut Writer) -> &'w mut Writer {
        w.i32(self.generation).string(&self.protocol_type).string(&self.protocol).string(&self.leader);
        w.array(&self.members, |w, member| {
            w.string(&member.identity.id).nullable_string(member.identity.instance.as_deref());
            w.string(&member.client_id).string(&member.host);
            w.i32(member.session_timeout.as_millis() as i32).i32(member.rebalance_timeout.as_millis() as i32);
            w.array(&member.protocols, |w, (name, metadata)| w.string(name).bytes(metadata)).bytes(&member.assignment)
        })
    }

    pub fn decode(r: &mut Reader) -> Decoded<Self> {
        let millis = |r: &mut Reader| Ok(Duration::from_millis(r.i32()?.unsigned_abs().into()));
        let member = |r: &mut Reader| {
            Ok(Profile {
                identity: Identity { id: r.string()?, instance: r.nullable_string()? },
                client_id: r.string()?,
                host: r.string()?,
                session_timeout: millis(r)?,
                rebalance_timeout: millis(r)?,
                protocols: r.array(|r| Ok((r.string()?, r.owned_bytes()?)))?,
                assignment: r.owned_bytes()?,
            })
        };
        Ok(Self {
            generation: r.i32()?,
            protocol_type: r.string()?,
            protocol: r.string()?,
            leader: r.string()?,
            members: r.array(member)?,
        })
    }
}
