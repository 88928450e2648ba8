//! The messages between caches and sites. Variants are encoded by index, so new ones come last; `Hello` and `Bye` stay
//! as they are in all versions.

use std::fmt;
use std::sync::Arc;

use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::limits::{MAX_EDIT_BYTES, MAX_REQUEST_BYTES, MAX_RESUME_BYTES, MAX_RESUMED_SCOPES, MAX_TXN_BYTES};
use crate::object::ENTRY_BYTES;
use crate::{Access, Day, Json, Name, Object, Refusal, RunId, Scope, Secret, Stamp, Stop, Vector, Write, Writes};

/// The version of these messages.
pub const VERSION: u32 = 1;

/// Every cache adds these to [`Resume::hashes`], and every site removes them. A cache without them is too old, and so
/// is a site that returns them in [`Welcome::stale`].
pub(crate) const EXTENSIONS: [[u8; 8]; 2] = [*b"extended", *b"identity"];

/// A stable vector, signed by a site. Any site of the group that has these dots may treat them as stable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// The vector.
    pub vector: Vector,
    /// Its MAC under the key of the group.
    pub seal: [u8; 8],
}

/// A call of a procedure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The procedure.
    pub procedure: String,
    /// The procedure's input.
    pub input: Json,
    /// The calling user, filled in by the site that accepts the call.
    pub who: String,
}

/// The content of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Nothing, because the transaction was refused.
    Empty,
    /// These writes.
    Writes(Writes),
    /// A call.
    Call(Arc<Call>),
}

impl Body {
    /// Its writes.
    #[must_use]
    pub fn writes(&self) -> &[Arc<Write>] {
        if let Self::Writes(writes) = self { writes } else { &[] }
    }

    /// The size in bytes that limits apply to.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Call(call) => call.procedure.len() + call.input.len(),
            _ => self.writes().iter().map(|write| write.size()).sum(),
        }
    }

    /// The limit of its [size](Self::size). It is higher for a single edit of a text, which cannot be split.
    #[must_use]
    pub fn max_size(&self) -> usize {
        match self.writes() {
            [write] if write.ops.len() == 1 && write.edits().next().is_some() => MAX_EDIT_BYTES,
            _ => MAX_TXN_BYTES,
        }
    }

    pub(crate) fn has_reserved(&self) -> bool {
        self.writes().iter().any(|write| write.has_reserved())
    }

    /// The size in bytes that queue limits apply to.
    #[must_use]
    pub fn cost(&self) -> usize {
        2 * ENTRY_BYTES + self.size()
    }
}

/// From a cache to a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToSite {
    /// The first message of a connection.
    Hello {
        /// [`VERSION`].
        version: u32,
        /// The user's access token.
        token: String,
    },
    /// Asks for [`ToCache::Fit`] once the site has this vector.
    Probe(Point),
    /// Asks for [`ToCache::Welcome`]. The messages below may be sent only after that has arrived.
    Resume(Resume),
    /// Asks for the objects of a scope, and for all writes to them.
    Follow(Scope),
    /// Cancels a [`ToSite::Follow`].
    Unfollow(Scope),
    /// Names the run of the transactions that follow.
    Run {
        /// Its secret.
        secret: Secret,
        /// The day on which it was first sent.
        day: Day,
    },
    /// A transaction.
    Submit {
        /// Its sequence number in the run.
        count: u64,
        /// Its Lamport time.
        time: u64,
        /// Its writes or its call.
        body: Body,
    },
    /// After [`ToCache::Refused`] or [`ToCache::Later`] the site ignores transactions until this arrives.
    Again,
    /// Keeps the connection alive.
    Ping,
}

/// A cache's state at the start of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// The stable vector of its objects.
    pub point: Point,
    /// The runs that it waits for.
    pub runs: Vec<Secret>,
    /// The scopes that it follows.
    #[serde(deserialize_with = "bounded_scopes")]
    pub scopes: Vec<Scope>,
    /// [`Object::hash`] of each object that it has.
    pub hashes: Vec<[u8; 8]>,
}

/// The request of a cache that has nothing.
impl Default for Resume {
    fn default() -> Self {
        Self { point: Point::default(), runs: Vec::new(), scopes: Vec::new(), hashes: EXTENSIONS.into() }
    }
}

/// A decoded scope takes many times its encoded size, so the count is checked while decoding.
fn bounded_scopes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Scope>, D::Error> {
    struct BoundedScopes;
    impl<'de> Visitor<'de> for BoundedScopes {
        type Value = Vec<Scope>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("no more scopes than a cache names")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut scopes: A) -> Result<Vec<Scope>, A::Error> {
            let all = std::iter::from_fn(|| scopes.next_element().transpose());
            let all: Vec<Scope> = all.take(MAX_RESUMED_SCOPES.0 + 1).collect::<Result<_, _>>()?;
            if all.len() > MAX_RESUMED_SCOPES.0 { Err(de::Error::invalid_length(all.len(), &self)) } else { Ok(all) }
        }
    }
    deserializer.deserialize_seq(BoundedScopes)
}

impl ToSite {
    /// The size limit in bytes of a message after the hello, given its first frame.
    #[must_use]
    pub fn limit(first_frame: &[u8]) -> usize {
        match first_frame {
            [_, 2, ..] => MAX_RESUME_BYTES,
            [_, 6, submit @ ..] if is_single_edit(submit) => MAX_EDIT_BYTES + (MAX_REQUEST_BYTES - MAX_TXN_BYTES),
            _ => MAX_REQUEST_BYTES,
        }
    }
}

/// Whether the fields of a `Submit` begin like those of one edit. Other operations take many times their bytes once
/// they are decoded, so they must not get the higher limit.
fn is_single_edit(submit: &[u8]) -> bool {
    const WRITES: u32 = 1;
    const EDIT: u32 = 4;
    // The count, the time, the body's variant, the number of writes, the name, the number of operations, their variant.
    let head = postcard::take_from_bytes::<(u64, u64, u32, u64, &[u8], u64, u32)>(submit);
    matches!(head, Ok(((_, _, WRITES, 1, _, 1, EDIT), _)))
}

/// From a site to a cache.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToCache {
    /// The last message of a connection.
    Bye {
        /// The reason, and the next step.
        why: String,
        /// Whether to reconnect to the same site with a new token.
        renew: bool,
    },
    /// The site has what [`ToSite::Probe`] asked for.
    Fit,
    /// The answer to [`ToSite::Resume`].
    Welcome(Box<Welcome>),
    /// The newly stable writes. Sent at least once a second.
    Update(Box<Update>),
    /// This transaction is in the site's history, and so are all before it.
    Taken(RunId, u64),
    /// The site refuses this transaction.
    Refused(RunId, u64, Refusal),
    /// Why the site accepts no transactions now. The cache must resend them later.
    Later(String),
    /// A long message of the cache is arriving.
    Receiving,
}

/// The site's state for a connecting cache, which applies it atomically.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Welcome {
    /// The user's rights.
    pub access: Access,
    /// The highest count that the site has of each of the cache's runs.
    pub taken: Vec<(RunId, u64)>,
    /// Whether some of what the cache has seen was lost with sites.
    pub is_rewound: bool,
    /// The hashes of the cache's objects that differ, or are gone.
    pub stale: Vec<[u8; 8]>,
    /// The writes and objects that the cache lacks.
    pub update: Update,
}

/// The changes from one stable vector to another. The cache applies them atomically.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Update {
    /// The new stable vector.
    pub point: Point,
    /// The highest Lamport time in that vector.
    pub time: u64,
    /// The site's day.
    pub day: Day,
    /// The highest stable count of each of the cache's runs that has advanced.
    pub runs: Vec<(RunId, u64)>,
    /// The writes to the cache's objects, in causal order.
    pub writes: Vec<(Stamp, Arc<Write>)>,
    /// Requested scopes that the cache follows from now on.
    pub arrived: Vec<Scope>,
    /// Requested scopes that were refused.
    pub failed: Vec<(Scope, Stop)>,
    /// Whole objects as of `point`.
    pub objects: Vec<(Name, Arc<Object>)>,
    /// The answers to the cache's calls.
    pub answers: Vec<(RunId, u64, Result<Json, Stop>)>,
}

impl Update {
    /// Whether it is more than a heartbeat.
    #[must_use]
    pub fn has_news(&self) -> bool {
        self.runs.len() + self.writes.len() + self.arrived.len() + self.failed.len() + self.objects.len() > 0
    }

    fn size(&self) -> usize {
        let writes = self.writes.iter().map(|(_, write)| write.size());
        let objects = self.objects.iter().map(|(name, object)| name.as_str().len() + object.size());
        let scopes =
            self.arrived.iter().chain(self.failed.iter().map(|(scope, _)| scope)).map(|scope| 2 * scope.as_str().len());
        let answers = self.answers.iter().map(|(.., answer)| answer.as_ref().map_or(0, |value| value.len()));
        writes.chain(objects).chain(scopes).chain(answers).sum::<usize>() + ENTRY_BYTES * self.runs.len()
    }
}

impl ToCache {
    /// Its approximate size in memory while it waits to be sent.
    #[must_use]
    pub fn size(&self) -> usize {
        256 + match self {
            Self::Welcome(welcome) => welcome.update.size() + 8 * welcome.stale.len(),
            Self::Update(update) => update.size(),
            _ => 0,
        }
    }
}
