//! Clients that wait for a note to be committed to the shard log.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::peer::ToLeader;
use flexlog_protocol::{Color, Note, Time};

use crate::io::{Caller, Io};
use crate::message::ConnId;

/// The maximum number of waiting requests on one member.
const MAX_WAITING: usize = 4096;

/// A request's deadline, and a serial number that makes it unique.
type Timer = (Time, u64);

/// The requests for each note.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    waiting: BTreeMap<Note, Vec<(Caller, Timer)>>,
    /// One for each request.
    timers: BTreeSet<Timer>,
    last_serial: u64,
}

impl Notes {
    /// Asks the leader to write a note.
    pub(super) fn request(&mut self, caller: Caller, note: Note, deadline: Time, io: &mut Io) {
        if self.timers.len() >= MAX_WAITING {
            return io.fail(caller, Failure::TooMany("notes that wait".into()));
        }
        io.send_leader(ToLeader::Note(note.clone()));
        self.last_serial += 1;
        let timer = (deadline, self.last_serial);
        self.timers.insert(timer);
        self.waiting.entry(note).or_default().push((caller, timer));
    }

    pub(super) fn resend(&self, io: &mut Io) {
        for note in self.waiting.keys() {
            io.send_leader(ToLeader::Note(note.clone()));
        }
    }

    /// Answers the requests for a note. `None` is an outcome that is no longer known.
    pub(crate) fn on_committed(&mut self, note: &Note, outcome: Option<bool>, io: &mut Io) {
        for ((to, id), timer) in self.waiting.remove(note).unwrap_or_default() {
            self.timers.remove(&timer);
            if let Some(commit) = outcome {
                io.answer(to, Answer::Noted { id, commit });
            } else {
                // Clients retry this until their deadline, and report an unknown outcome. After any other failure they
                // would propose an abort, and take the answer for the outcome.
                let why = "the outcome of the atomic append is no longer kept: read the end of one of its colors";
                io.fail((to, id), Failure::NotReady(why.into()));
            }
        }
    }

    /// Removes the requests to trim a color's tags, and returns their callers.
    pub(super) fn take_trims(&mut self, of: Color) -> Vec<Caller> {
        let trims = self.waiting.extract_if(.., |note, _| matches!(note, Note::TrimTag { color, .. } if *color == of));
        let mut taken = Vec::new();
        for (caller, timer) in trims.flat_map(|(_, waiting)| waiting) {
            self.timers.remove(&timer);
            taken.push(caller);
        }
        taken
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn expire(&mut self, io: &mut Io) {
        if self.next_deadline().is_none_or(|deadline| io.now < deadline) {
            return;
        }
        for caller in self.take_if(|_, deadline| deadline <= io.now) {
            io.fail(caller, Failure::NotReady("the shard did not commit the request in time: try again".into()));
        }
    }

    pub(super) fn disconnect(&mut self, conn: ConnId) {
        self.take_if(|from, _| from == conn);
    }

    pub(super) fn take_if(&mut self, is_taken: impl Fn(ConnId, Time) -> bool) -> Vec<Caller> {
        let mut taken = Vec::new();
        self.waiting.retain(|_, waiting| {
            for (caller, timer) in waiting.extract_if(.., |((from, _), (at, _))| is_taken(*from, *at)) {
                self.timers.remove(&timer);
                taken.push(caller);
            }
            !waiting.is_empty()
        });
        taken
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{SeqNum, Tag};

    use super::*;

    #[test]
    fn every_end_of_a_request_frees_its_place_and_its_timer() {
        let (mut notes, mut io) = (Notes::default(), Io::default());
        let note =
            |at| Note::TrimTag { color: Color(at), tag: Tag::new("a").unwrap(), upto: SeqNum::MIN, forget: false };
        for id in 0..=MAX_WAITING as u64 {
            notes.request((ConnId(id % 4), 1), note(id % 4), Time(id % 4), &mut io);
        }
        assert_eq!(io.out.len(), 1, "the last one is refused");
        let quarter = MAX_WAITING / 4;
        notes.expire(&mut io);
        assert_eq!((notes.next_deadline(), notes.timers.len()), (Some(Time(1)), 3 * quarter));
        notes.on_committed(&note(1), Some(true), &mut io);
        assert_eq!((notes.next_deadline(), io.out.len()), (Some(Time(2)), 1 + 2 * quarter));
        assert_eq!(notes.take_trims(Color(2)).len(), quarter);
        notes.disconnect(ConnId(3));
        assert_eq!((notes.next_deadline(), notes.waiting.len()), (None, 0));
    }
}
