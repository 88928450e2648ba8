//! Which connections append in which sessions. A session has several after a reconnection, or if clones share it.

use std::collections::BTreeSet;

use flexlog_protocol::{Epoch, Lsn, SessionId};

use crate::message::ConnId;

const LAST_SESSION: SessionId = SessionId { epoch: Epoch(u32::MAX), lsn: Lsn(u64::MAX) };

#[derive(Debug, Default)]
pub(super) struct Connections {
    by_session: BTreeSet<(SessionId, ConnId)>,
    by_conn: BTreeSet<(ConnId, SessionId)>,
}

impl Connections {
    pub(super) fn insert(&mut self, session: SessionId, conn: ConnId) {
        if self.by_session.insert((session, conn)) {
            self.by_conn.insert((conn, session));
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (SessionId, ConnId)> {
        self.by_session.iter().copied()
    }

    pub(super) fn of(&self, session: SessionId) -> impl Iterator<Item = ConnId> {
        self.by_session.range((session, ConnId(0))..=(session, ConnId(u64::MAX))).map(|(_, conn)| *conn)
    }

    pub(super) fn remove_session(&mut self, session: SessionId) {
        for conn in self.of(session).collect::<Vec<_>>() {
            self.by_session.remove(&(session, conn));
            self.by_conn.remove(&(conn, session));
        }
    }

    pub(super) fn disconnect(&mut self, conn: ConnId) {
        while let Some(&(_, session)) = self.by_conn.range((conn, SessionId::default())..=(conn, LAST_SESSION)).next() {
            self.by_session.remove(&(session, conn));
            self.by_conn.remove(&(conn, session));
        }
    }
}
