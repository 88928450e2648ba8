//! Replication: copying other sites' histories, and learning from them about stability and the group.

use flexlog_planted::planted_bug;

use super::{End, FormatError, Group, Mark, Output, Parts, Position, Record, SiteCore, Stream};
use crate::limits::PATIENCE;
use crate::message::Body;
use crate::{Day, Millis, SiteId, Vector};

const RETRY_DELAY: Millis = 500;
/// A stream that delivers nothing for this long is restarted on a new connection.
const STREAM_TIMEOUT: Millis = 15_000;
const WRITER_TAG: u64 = 0x00f1_e803;
const RANDOM_BITS: u32 = 40;

/// The [writer id](super::Config::writer) for a random number. Other sites take a writer without the tag for one that
/// cannot read lists, deletions and records in parts.
///
/// ```text
/// writer id = tag (24 bits)  random (40 bits)
/// ```
#[must_use]
pub fn writer_id(random: u64) -> u64 {
    WRITER_TAG << RANDOM_BITS | random & ((1 << RANDOM_BITS) - 1)
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The serial number and the address of its stream.
    stream: Option<(u64, String)>,
    /// Whether the stream has delivered a mark of the expected site. Every stream begins with a mark.
    is_verified: bool,
    /// When its stream began or last delivered a record; without a stream, when the next may begin.
    since: Millis,
    last_contact_at: Millis,
    /// The dots that its history is known to have.
    pub(super) vector: Vector,
    /// Its newest mark that was read. All earlier records have been copied.
    pub(super) last_mark: Option<Box<Mark>>,
    problem: Option<String>,
    parts: Parts,
}

impl Peer {
    fn is_outdated(&self) -> bool {
        let writer = self.last_mark.as_ref().and_then(|mark| mark.writer);
        writer.is_some_and(|writer| writer >> RANDOM_BITS != WRITER_TAG)
    }

    fn is_silent(&self, now: Millis) -> bool {
        self.last_contact_at > 0 && now >= self.last_contact_at + PATIENCE
    }
}

impl SiteCore {
    pub(super) fn change_group(&mut self, change: impl FnOnce(&mut Group)) {
        let before = self.mark.group.clone();
        change(&mut self.mark.group);
        if self.mark.group != before {
            self.next_mark_at = 0;
            self.update_peers(0);
        }
    }

    /// Aligns `peers` with the group. A removed site is neither read nor counted from now on.
    fn update_peers(&mut self, now: Millis) {
        let Mark { site: own, group, read, .. } = &mut self.mark;
        read.retain(|site, _| group.members.contains_key(site));
        let gone = self.peers.extract_if(.., |site, _| !group.members.contains_key(site));
        self.outputs.extend(gone.filter(|(_, peer)| peer.stream.is_some()).map(|(site, _)| Output::Unfollow(site)));
        for site in group.members.keys().filter(|site| *site != own) {
            self.peers.entry(*site).or_insert_with(|| Peer { last_contact_at: now, ..Peer::default() });
        }
    }

    pub(super) fn follow_peers(&mut self, now: Millis) {
        let own = self.mark.site;
        if self.mark.group.removed.contains(&own) {
            return self.hand_over(End::Removed);
        }
        self.update_peers(now);
        if self.mark.settled != self.mark.group.removed.len() && self.are_removals_complete() {
            self.mark.settled = self.mark.group.removed.len();
            self.next_mark_at = 0;
        }
        for (site, peer) in &mut self.peers {
            let Some((_, address)) = self.mark.group.members.get(site).map(|member| &member.address) else { continue };
            if peer.last_contact_at == 0 || !self.history.has_room() {
                peer.last_contact_at = now;
                peer.since = now;
            }
            let is_due = match &peer.stream {
                Some((_, followed)) => followed != address || now >= peer.since + STREAM_TIMEOUT,
                None => now >= peer.since,
            };
            if is_due {
                self.streams += 1;
                peer.stream = Some((self.streams, address.clone()));
                peer.is_verified = false;
                peer.since = now;
                let from = self.mark.read.get(site).copied().unwrap_or_default();
                self.outputs.push(Output::Follow(Stream { site: *site, serial: self.streams }, address.clone(), from));
            }
        }
        if !self.mark.group.has_begun(own) && self.unaware_sites().next().is_none() {
            self.change_group(|group| {
                group.members.get_mut(&own).into_iter().for_each(|member| member.has_begun = true)
            });
        }
    }

    /// The sites whose marks do not name this one.
    pub(super) fn unaware_sites(&self) -> impl Iterator<Item = SiteId> {
        let knows = |peer: &Peer| {
            peer.last_mark.as_ref().is_some_and(|last_mark| last_mark.group.members.contains_key(&self.mark.site))
        };
        self.peers.iter().filter(move |(_, peer)| !knows(peer)).map(|(site, _)| *site)
    }

    fn peer_of(&mut self, stream: Stream) -> Option<&mut Peer> {
        let is_writing = self.is_writing();
        let peer = self.peers.get_mut(&stream.site).filter(|_| is_writing)?;
        peer.stream.as_ref().is_some_and(|(serial, _)| *serial == stream.serial).then_some(peer)
    }

    pub(super) fn on_peer_failed(&mut self, now: Millis, stream: Stream, why: String) {
        let Some(peer) = self.peer_of(stream) else { return };
        peer.stream = None;
        peer.since = now + RETRY_DELAY;
        peer.problem = Some(why);
        self.outputs.push(Output::Unfollow(stream.site));
    }

    pub(super) fn on_peer_record(&mut self, now: Millis, stream: Stream, position: Position, bytes: Vec<u8>) {
        let Some(peer) = self.peer_of(stream) else { return };
        let Some(bytes) = peer.parts.push(bytes) else {
            peer.since = now;
            return;
        };
        let is_verified = peer.is_verified;
        let outcome = match Record::decode(&bytes) {
            Ok(Record::Add(..) | Record::Remove(_)) | Err(FormatError::Foreign) => Ok(()),
            Err(error) => Err(format!("record {position:?} of its history {error}")),
            Ok(Record::Mark(mark)) if mark.site == stream.site => self.on_peer_mark(now, position, mark),
            Ok(record) if is_verified && record.dot().is_some() => self.copy(stream.site, record, bytes),
            Ok(_) => {
                Err("the history at its address is not that site's: correct the address, or remove the site".to_owned())
            }
        };
        match (outcome, self.peer_of(stream)) {
            (Ok(()), Some(peer)) => peer.since = now,
            (Ok(()), None) => {}
            (Err(why), _) => self.on_peer_failed(now, stream, why),
        }
    }

    fn on_peer_mark(&mut self, now: Millis, position: Position, mark: Box<Mark>) -> Result<(), String> {
        let own = self.mark.site;
        if mark.group.removed.contains(&own) {
            // That site trims without waiting for this one, so nothing more may be copied from it.
            self.change_group(|group| group.remove(own));
            self.hand_over(End::Removed);
            return Ok(());
        }
        self.check_vector(&mark.vector)?;
        // This site must refuse the runs that the other has forgotten, even if its own clock is behind.
        let has_forgotten = mark.forgotten > Day(0);
        planted_bug!(DayFalls => let has_forgotten = false);
        if has_forgotten {
            self.mark.day = self.mark.day.max(Day(mark.forgotten.0.saturating_add(crate::limits::REMEMBERED_DAYS)));
        }
        let group = mark.group.clone();
        let is_new = self.mark.read.insert(mark.site, position) != Some(position);
        if let Some(peer) = self.peers.get_mut(&mark.site) {
            peer.vector.join(&mark.vector);
            if is_new {
                peer.last_contact_at = now;
                peer.problem = None;
            }
            peer.is_verified = true;
            peer.last_mark = Some(mark);
        }
        self.change_group(|own| own.join(&group));
        Ok(())
    }

    /// Every record before a position in another history must already be in this one.
    fn check_vector(&mut self, theirs: &Vector) -> Result<(), String> {
        let ours = self.ledger.vector();
        let own = self.mark.site;
        if ours.covers(theirs) {
            return Ok(());
        }
        if theirs.get(own) > ours.get(own) {
            self.history.fall_behind();
        }
        Err("it has trimmed what this site lacks; unless another site supplies that, remove this site and add it again"
            .to_owned())
    }

    fn copy(&mut self, from: SiteId, record: Record, bytes: Vec<u8>) -> Result<(), String> {
        let Some(dot) = record.dot() else { return Ok(()) };
        if !self.ledger.vector().has(dot) {
            let mut before = Vector::default();
            before.add(crate::Dot { n: dot.n - u64::from(dot.site != self.mark.site), ..dot });
            self.check_vector(&before)?;
            match &record {
                Record::Txn(_, txn) if txn.body != Body::Empty && self.ledger.has_in_full(txn.run, txn.count) => {
                    self.queue(Record::Alias(dot, txn.run, txn.count), None);
                }
                _ => self.queue(record, Some(bytes)),
            }
        }
        self.peers.get_mut(&from).into_iter().for_each(|peer| peer.vector.add(dot));
        Ok(())
    }

    /// The dots that this site and another have, or all of its own if no other site has begun.
    pub(super) fn replicated(&self) -> Vector {
        let others =
            self.mark.group.members.iter().filter(|(site, member)| **site != self.mark.site && member.has_begun);
        let mut theirs: Option<Vector> = None;
        for (site, _) in others {
            let theirs = theirs.get_or_insert_default();
            self.peers.get(site).into_iter().for_each(|peer| theirs.join(&peer.vector));
        }
        theirs.map_or_else(|| self.durable.clone(), |theirs| theirs.meet(&self.durable))
    }

    /// Whether every remaining site has recorded the removal of each of these. Then no site reads them any more, and
    /// this site has every record of theirs that any site has.
    pub(super) fn all_have_removed<'a>(&self, mut removed: impl Iterator<Item = &'a SiteId>) -> bool {
        let has =
            |peer: &Peer, site| peer.last_mark.as_ref().is_some_and(|last_mark| last_mark.group.removed.contains(site));
        removed.all(|site| self.peers.values().all(|peer| has(peer, site)))
    }

    pub(super) fn are_removals_complete(&self) -> bool {
        let removed = &self.mark.group.removed;
        removed.len() == self.mark.settled || self.all_have_removed(removed.iter())
    }

    /// Whether this site has recently read a new mark of every other site.
    pub(super) fn are_all_peers_reachable(&self, now: Millis) -> bool {
        self.peers.values().all(|peer| peer.last_mark.is_some() && now < peer.last_contact_at + PATIENCE)
    }

    pub(super) fn peer_problems(&self, now: Millis) -> impl Iterator<Item = String> {
        let faulty = self.peers.iter().filter(move |(_, peer)| peer.is_silent(now) || peer.is_outdated());
        faulty.map(move |(site, peer)| match &peer.problem {
            _ if !peer.is_silent(now) => format!("site {site} is too old to read all records of this one: upgrade it"),
            Some(why) => format!("site {site} cannot be read: {why}"),
            None => format!("site {site} is silent: start it, or remove it if it is lost"),
        })
    }
}
