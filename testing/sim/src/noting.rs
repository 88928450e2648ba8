//! What somebody outside wants to have noted: asked for at one member after the other until one says that it is.

use std::collections::BTreeMap;

use flexlog_protocol::api::{Answer, Failure, Request, RequestId};
use flexlog_protocol::{Color, Note, SeqNum, Token};
use flexlog_replica::ConnId;

use crate::client::Outside;
use crate::history::History;
use crate::invariants::{Checked, i08_all_or_none as i08, i12_bounds};
use crate::shape::{shard_id, shard_of};

/// Requests for notes are named from here on, so that no other request has such a name.
const FIRST: RequestId = 1 << 40;

#[derive(Clone, Debug)]
struct Wanted {
    note: Note,
    shard: usize,
    /// Under which name it was asked for last.
    id: Option<RequestId>,
    /// No tail was below this when it was asked for last.
    floor: SeqNum,
}

impl Wanted {
    fn is_dropped(&self, history: &History) -> bool {
        matches!(self.note, Note::TrimTag { color, .. } if history.may_refuse(self.shard, color))
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    wanted: Vec<Wanted>,
    last_id: RequestId,
    /// Decisions that are ended in the place of their clients: the colors that are to know of it.
    colors: BTreeMap<Token, Vec<(Color, usize)>>,
}

impl Notes {
    /// How many are wanted and not known to be noted.
    pub(crate) fn open(&self) -> usize {
        self.wanted.len()
    }

    pub(crate) fn forget_all(&mut self) {
        self.wanted.clear();
        self.colors.clear();
    }

    /// Asks a member of the shard for it, at the next [`Notes::ask`].
    pub(crate) fn want(&mut self, note: Note, shard: usize) {
        if self.wanted.iter().all(|wanted| wanted.note != note) {
            self.wanted.push(Wanted { note, shard, id: None, floor: SeqNum::MIN });
        }
    }

    /// Has it decided that the records do not count that wait in `color` of `shard`, unless it is decided that they do;
    /// then has the color note that.
    pub(crate) fn end(&mut self, decision: Token, color: Color, shard: usize) {
        self.colors.entry(decision).or_default().push((color, shard));
        self.want(Note::Decide { decision, commit: false }, shard_of(decision.shard));
    }

    /// Asks for one of them, for the first time or again.
    pub(crate) fn ask(&mut self, conn: ConnId, world: &mut Outside<'_>) {
        let new = self.wanted.iter().position(|wanted| wanted.id.is_none());
        let at = new.unwrap_or_else(|| world.chooser.index(self.wanted.len()));
        let Some(wanted) = self.wanted.get_mut(at) else { return };
        self.last_id += 1;
        let id = FIRST + self.last_id;
        wanted.id = Some(id);
        if let Note::TrimTag { color, .. } = &wanted.note {
            wanted.floor = world.history.floor(*color);
        }
        let member = world.chooser.pick(&world.history.shards[wanted.shard].view);
        let request = Request::Note { id, shard: shard_id(wanted.shard), note: wanted.note.clone() };
        world.request(conn, member, request);
    }

    /// Takes an answer, if it is one to these. Once something is noted, returns what stands.
    pub(crate) fn answer(&mut self, answer: &Answer, history: &mut History) -> Checked<Option<bool>> {
        let (Answer::Noted { id, .. } | Answer::Failed { id, .. }) = answer else { return Ok(None) };
        let Some(at) = self.wanted.iter().position(|wanted| wanted.id == Some(*id)) else { return Ok(None) };
        let commit = match answer {
            Answer::Noted { commit, .. } => *commit,
            Answer::Failed { why: Failure::NotReady(_) | Failure::TooMany(_), .. } => {
                self.wanted[at].id = None;
                return Ok(None);
            }
            Answer::Failed { why: Failure::TrimBeyondTail { upto, tail }, .. }
                if upto >= tail && *tail >= self.wanted[at].floor =>
            {
                self.wanted.remove(at);
                return Ok(None);
            }
            Answer::Failed { why: Failure::NoSuchColor(_), .. } if self.wanted[at].is_dropped(history) => {
                self.wanted.remove(at);
                return Ok(None);
            }
            other => return Err(i12_bounds::wrong_refusal(format!("{:?} is answered {other:?}", self.wanted[at]))),
        };
        let note = self.wanted.remove(at).note;
        if let Note::Decide { decision, commit: wanted } = &note {
            if commit {
                i08::seen(history, *decision, true, || "somebody is told that it is decided so".to_owned())?;
            } else if *wanted {
                // Only its own client wants that, and nobody forgets the decision before it knows.
                i08::seen(history, *decision, false, || "its client is told that it is decided so".to_owned())?;
            }
            for (color, shard) in self.colors.remove(decision).unwrap_or_default() {
                self.want(Note::Resolve { color, decision: *decision, commit }, shard);
            }
        }
        Ok(Some(commit))
    }
}

/// A trim of a tag, up to what is known to be given away.
pub(crate) fn trim_of_tag(color: Color, upto: SeqNum, world: &mut Outside<'_>) -> Option<Note> {
    let tag = crate::client::draw_tag(world)?;
    let forget = world.chooser.one_in(3);
    Some(Note::TrimTag { color, tag, upto, forget })
}
