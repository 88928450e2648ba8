//! A model of a replica as its leader sees it: it persists immediately and has no readers.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_protocol::peer::{ColorEnd, LeaderEnvelope, Range, SealReport, Staged, ToLeader};
use flexlog_protocol::{Body, Color, Entry, Epoch, Incarnation, Lsn, SeqNum, SessionId, Token};
use uuid::Uuid;

/// The open sessions by nonce. A repeated nonce names the first session.
pub type Sessions = BTreeMap<Uuid, SessionId>;

/// Applies a log entry to the sessions, and returns the session that it opens, if any.
pub fn apply_session_entry(sessions: &mut Sessions, entry: &Entry) -> Option<SessionId> {
    match &entry.body {
        Body::OpenSession { nonce } if !sessions.contains_key(nonce) => {
            let id = SessionId { epoch: entry.epoch, lsn: entry.lsn };
            sessions.insert(*nonce, id);
            Some(id)
        }
        Body::CloseSession(closed) => {
            sessions.retain(|_, id| id != closed);
            None
        }
        _ => None,
    }
}

#[derive(Default)]
pub struct Member {
    pub sealed: Option<Incarnation>,
    pub log: Vec<Arc<Entry>>,
    pub commit: Lsn,
    pub staged: BTreeMap<Token, Staged>,
    /// Numbered appends, each with the epoch of the leader that numbered it.
    pub numbered: BTreeMap<Token, (Staged, Epoch)>,
    pub sessions: Sessions,
    /// The wide colors that this member follows, each with the stable mark that it received.
    pub wide: BTreeMap<Color, SeqNum>,
}

impl Member {
    pub fn last(&self) -> Lsn {
        Lsn(self.log.len() as u64)
    }

    /// The staged or numbered append with this token.
    pub fn has(&self, token: Token) -> Option<Staged> {
        self.staged.get(&token).copied().or_else(|| self.numbered.get(&token).map(|(staged, _)| *staged))
    }

    /// Whether a later append of its session and color has a number: this one will not get one.
    pub fn is_overtaken(&self, staged: &Staged) -> bool {
        let later = self.numbered.range(staged.token..).take_while(|(token, _)| token.session == staged.token.session);
        later.into_iter().any(|(_, (later, _))| later.color == staged.color)
    }

    /// The staged appends that may still get a number.
    pub fn open(&self) -> impl Iterator<Item = (&Token, &Staged)> {
        self.staged.iter().filter(|(_, staged)| !self.is_overtaken(staged))
    }

    /// Persists an append, and returns whether it is new.
    pub fn stage(&mut self, staged: Staged) -> bool {
        let new = self.sessions.values().any(|id| *id == staged.token.session) && self.has(staged.token).is_none();
        if new {
            self.staged.insert(staged.token, staged);
        }
        new
    }

    /// Addresses a message to the leader that this member follows.
    pub fn envelope(&self, message: ToLeader) -> Option<LeaderEnvelope<ToLeader>> {
        Some(LeaderEnvelope { leader: self.sealed?, message })
    }

    pub fn seal(&mut self, leader: Incarnation) -> ToLeader {
        self.sealed = Some(leader);
        let committed = &self.log[..self.commit.0 as usize];
        let mut view = None;
        let followed = |(color, stable): (&Color, &SeqNum)| {
            (*color, ColorEnd { stable: *stable, ..ColorEnd::narrow(*color, SeqNum::MIN, false) })
        };
        let mut colors: BTreeMap<Color, ColorEnd> = self.wide.iter().map(followed).collect();
        let mut advance = |color: Color, end: SeqNum, closed: bool, range: Option<Range>| {
            let known = colors.entry(color).or_insert_with(|| ColorEnd::narrow(color, end, closed));
            known.end = end;
            known.closed = closed;
            if color.is_wide() {
                known.own.extend(range.filter(|range| range.end() > known.stable));
            }
        };
        let mut sessions = Sessions::new();
        for entry in committed {
            match &entry.body {
                Body::Assign(runs) => runs.iter().for_each(|run| {
                    advance(run.color, run.end(), false, Some(Range { first: run.first, count: run.count() }));
                }),
                Body::Hole { color, first, count } => {
                    let range = Range { first: *first, count: *count };
                    advance(*color, range.end(), false, Some(range));
                }
                Body::EpochEnd { color, end, .. } => advance(*color, *end, true, None),
                Body::NewView(new) => view = Some(new.clone()),
                Body::OpenSession { .. } | Body::CloseSession(_) => _ = apply_session_entry(&mut sessions, entry),
                Body::Trim { .. } | Body::Note(_) | Body::Command(_) => {}
            }
        }
        ToLeader::Sealed(Box::new(SealReport {
            last: (self.log.last().map_or(Epoch(0), |entry| entry.epoch), self.last()),
            commit: self.commit,
            view,
            entries: self.log[self.commit.0 as usize..].to_vec(),
            staged: self.open().map(|(_, staged)| *staged).collect(),
            colors: colors.into_values().collect(),
            sessions: sessions.into_values().collect(),
            phases: Vec::new(),
        }))
    }

    /// Applies the next entry of the shard log.
    pub fn apply(&mut self, entry: &Arc<Entry>) -> Result<(), String> {
        if entry.lsn <= self.last() {
            let own = &self.log[entry.lsn.0 as usize - 1];
            return if own == entry { Ok(()) } else { Err(format!("I5: {own:?} is replaced by {entry:?}")) };
        }
        if entry.lsn != self.last().next() {
            return Err(format!("a gap in the stream before {entry:?}"));
        }
        self.log.push(entry.clone());
        match &entry.body {
            Body::Assign(runs) => {
                for (token, number) in runs.iter().flat_map(|run| run.each()) {
                    if self.numbered.contains_key(&token) {
                        return Err(format!("I1: {token} gets the number {number} too"));
                    }
                    let staged = self.staged.remove(&token).ok_or(format!("I2: {token} is numbered but not here"))?;
                    self.numbered.insert(token, (staged, entry.epoch));
                }
            }
            Body::OpenSession { .. } => _ = apply_session_entry(&mut self.sessions, entry),
            Body::CloseSession(id) => {
                apply_session_entry(&mut self.sessions, entry);
                self.staged.retain(|token, _| token.session != *id);
            }
            _ => {}
        }
        Ok(())
    }
}
