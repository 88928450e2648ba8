//! A client's sessions, and the choice of one for an append.
//!
//! A shard normally has one session. Appends that wait for a prefix's rate limit can fill its window, so other colors
//! then continue in an *extra* session. Replicas keep the order only within a session, so a color stays in its session
//! while any of its appends may still commit there.

use rustc_hash::FxHashMap;

use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::{Color, ShardId, Token, limit};

use super::session::ShardSession;

/// The most sessions at one shard.
pub(super) const MAX_SESSIONS: usize = 8;

/// Identifies one of the client's sessions, also across its expiry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct SessionKey {
    pub shard: ShardId,
    index: usize,
}

impl SessionKey {
    pub(super) fn first(shard: ShardId) -> Self {
        Self { shard, index: 0 }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Sessions<A>(FxHashMap<ShardId, Vec<ShardSession<A>>>);

impl<A> Sessions<A> {
    pub(super) fn new() -> Self {
        Self(FxHashMap::default())
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &ShardSession<A>> {
        self.0.values().flatten()
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut ShardSession<A>> {
        self.0.values_mut().flatten()
    }

    pub(super) fn at(&self, shard: ShardId) -> &[ShardSession<A>] {
        self.0.get(&shard).map_or(&[], Vec::as_slice)
    }

    pub(super) fn at_mut(&mut self, shard: ShardId) -> &mut [ShardSession<A>] {
        self.0.get_mut(&shard).map_or(&mut [], Vec::as_mut_slice)
    }

    pub(super) fn get(&self, key: SessionKey) -> Option<&ShardSession<A>> {
        self.at(key.shard).get(key.index)
    }

    pub(super) fn get_mut(&mut self, key: SessionKey) -> Option<&mut ShardSession<A>> {
        self.at_mut(key.shard).get_mut(key.index)
    }

    pub(super) fn get_or_create(
        &mut self,
        key: SessionKey,
        create: impl FnOnce() -> Option<ShardSession<A>>,
    ) -> Option<&mut ShardSession<A>> {
        let sessions = self.0.entry(key.shard).or_default();
        if key.index == sessions.len() {
            sessions.extend(create());
        }
        sessions.get_mut(key.index)
    }

    /// The session that issued a token, or else the shard's first.
    pub(super) fn of_token(&mut self, token: Token) -> Option<&mut ShardSession<A>> {
        let sessions = self.at_mut(token.shard);
        let index = sessions.iter().position(|session| session.has_issued(token));
        sessions.get_mut(index.unwrap_or(0))
    }

    /// The session that a color must stay in, or else the shard's first.
    pub(super) fn of_color(&self, shard: ShardId, color: Color) -> SessionKey {
        let mut extras = self.at(shard).iter().enumerate().skip(1);
        let index = extras.find(|(_, session)| session.binds(color)).map_or(0, |(index, _)| index);
        SessionKey { shard, index }
    }

    /// The session for the decision of an atomic append to `color`. It is one that is in use, because only appends
    /// reveal that a session has expired.
    pub(super) fn for_decision(&self, shard: ShardId, color: Color) -> SessionKey {
        let in_use = self.at(shard).iter().position(|session| session.open() > 0);
        in_use.map_or_else(|| self.of_color(shard, color), |index| SessionKey { shard, index })
    }

    /// The session that can take an append now. It may not exist yet. `merged` counts each session's appends that
    /// have no token of their own, which fill its window like others.
    pub(super) fn with_room(
        &self,
        shard: ShardId,
        color: Color,
        name: &str,
        bytes: u64,
        merged: &FxHashMap<SessionKey, u64>,
    ) -> Option<SessionKey> {
        let sessions = self.at(shard);
        let find = |is_suitable: &dyn Fn(&ShardSession<A>) -> bool| sessions.iter().position(is_suitable);
        let has_room = |index: usize| {
            let Some(session) = sessions.get(index) else { return index < MAX_SESSIONS };
            let merged = merged.get(&SessionKey { shard, index }).copied().unwrap_or(0);
            session.has_room(bytes) && session.slots() + merged < limit!(TOKEN_WINDOW)
        };
        let index = match sessions {
            [] => 0,
            [only] if !only.is_delayed() => 0,
            [first, ..] => find(&|session| session.binds(color))
                .or_else(|| find(&|session| session.is_delayed_for(name)))
                .or(first.replaces_extras.then_some(0))
                .or_else(|| find(&|session| !session.is_delayed()))
                .or_else(|| (0..sessions.len()).find(|index| has_room(*index)))
                .unwrap_or(sessions.len()),
        };
        has_room(index).then_some(SessionKey { shard, index })
    }

    /// Moves the appends of an extra session that was refused to the shard's first. Returns whether there was one.
    pub(super) fn fall_back(&mut self, is_refused: impl Fn(&ShardSession<A>) -> bool) -> bool {
        let mut shards = self.0.values_mut().filter_map(|sessions| sessions.split_first_mut());
        shards.any(|(first, extras)| extras.iter_mut().any(|extra| is_refused(extra) && first.absorb(extra)))
    }
}
