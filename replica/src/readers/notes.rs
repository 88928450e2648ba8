//! Clients that wait for a note to be committed to the shard log.

use std::collections::BTreeMap;

use flexlog_protocol::api::Failure;
use flexlog_protocol::internal::{Answer, ToLeader};
use flexlog_protocol::{Color, Note, Time};

use crate::io::{Caller, Io};
use crate::message::ConnId;

/// The maximum number of waiting requests on one member.
const MAX_WAITING: usize = 4096;

/// The requests for each note, with their deadlines.
#[derive(Debug, Default)]
pub(crate) struct Notes(BTreeMap<Note, Vec<(Caller, Time)>>);

impl Notes {
    /// Asks the leader to write a note.
    pub(super) fn request(&mut self, caller: Caller, note: Note, deadline: Time, io: &mut Io) {
        if self.0.values().map(Vec::len).sum::<usize>() >= MAX_WAITING {
            return io.fail(caller, Failure::TooMany("notes that wait".into()));
        }
        io.send_leader(ToLeader::Note(note.clone()));
        self.0.entry(note).or_default().push((caller, deadline));
    }

    pub(super) fn resend(&self, io: &mut Io) {
        for note in self.0.keys() {
            io.send_leader(ToLeader::Note(note.clone()));
        }
    }

    pub(crate) fn on_committed(&mut self, note: &Note, commit: bool, io: &mut Io) {
        for ((to, id), _) in self.0.remove(note).unwrap_or_default() {
            io.answer(to, Answer::Noted { id, commit });
        }
    }

    /// Removes the requests to trim a color's tags, and returns their callers.
    pub(super) fn take_trims(&mut self, of: Color) -> Vec<Caller> {
        let trims = self.0.extract_if(.., |note, _| matches!(note, Note::TrimTag { color, .. } if *color == of));
        trims.flat_map(|(_, waiting)| waiting).map(|(caller, _)| caller).collect()
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.0.values().flatten().map(|(_, deadline)| *deadline).min()
    }

    pub(crate) fn expire(&mut self, io: &mut Io) {
        for caller in self.take_if(|_, deadline| deadline <= io.now) {
            io.fail(caller, Failure::NotReady("the shard did not commit the request in time: try again".into()));
        }
    }

    pub(super) fn disconnect(&mut self, conn: ConnId) {
        self.take_if(|from, _| from == conn);
    }

    pub(super) fn take_if(&mut self, is_taken: impl Fn(ConnId, Time) -> bool) -> Vec<Caller> {
        let mut taken = Vec::new();
        self.0.retain(|_, waiting| {
            taken.extend(waiting.extract_if(.., |((from, _), at)| is_taken(*from, *at)).map(|(caller, _)| caller));
            !waiting.is_empty()
        });
        taken
    }
}
