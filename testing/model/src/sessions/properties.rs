//! What must hold in every state of the session model, and what must be reached.

use stateright::Property;

use super::state::{CLIENTS, Entry, Identity, Outcome, Phase, SEQS, State};
use super::{Bounds, Sessions, Snapshot};

/// What a client believes of an append, and the truth.
struct Fate {
    outcome: Outcome,
    is_inherited: bool,
    /// The committed number under which a member stores its bytes in the shared session.
    stored: Option<u8>,
}

pub(super) fn within(bounds: Bounds) -> Vec<Property<Sessions>> {
    let mut all = vec![
        Property::always("an acknowledgement is for the caller's own bytes", |model, s| {
            fates(model, s).all(|it| !matches!(it.outcome, Outcome::Acknowledged(number) if it.stored != Some(number)))
        }),
        Property::always("I1: members store the same bytes under a number", |_, s: &State| {
            let mut committed = (0..SEQS).filter(|seq| s.committed_number(*seq).is_some());
            committed.all(|seq| s.members[0].slots[seq].copy == s.members[1].slots[seq].copy)
        }),
        Property::always("`NotStored` is true", |model, s| {
            stored_outcomes(model, s).all(|outcome| !matches!(outcome, Outcome::NotStored | Outcome::Overtaken))
        }),
        Property::always("an append made after the snapshot is stored at most once", |model, s| {
            stored_outcomes(model, s).all(|outcome| outcome != Outcome::Moved)
        }),
        Property::always("I13: a clone's appends are stored in order", |model, s| {
            (0..CLIENTS).all(|client| is_in_order(model, s, client))
        }),
        Property::sometimes("both clones succeed, one of them in the shared session", |model, s| {
            all_succeed(model, s) && fates(model, s).any(|it| it.outcome != Outcome::Moved)
        }),
    ];
    let mut reach = |applies: bool, name, condition: fn(&Sessions, &State) -> bool| {
        if applies {
            all.push(Property::sometimes(name, condition));
        }
    };
    let Bounds { snapshot, appends, failovers, expires, .. } = bounds;
    let inherits = snapshot == Snapshot::Appending;
    reach(inherits, "an inherited append is stored twice", |model, s| {
        fates(model, s).any(|it| it.stored.is_some() && it.outcome == Outcome::Moved)
    });
    reach(!inherits && appends[0] > 1, "an append fails because a later one has committed", |_, s| {
        matches!(s.clients[0].map(|append| append.outcome), [Outcome::Overtaken, Outcome::Acknowledged(_)])
    });
    reach(!inherits && failovers > 0, "one member has an earlier leader's entry, and the copies differ", |_, s| {
        let copies = s.members.map(|member| member.slots[0].copy);
        s.log.contains(&Entry::Assign { seq: 0, digest: None }) && copies[0] != copies[1] && !copies.contains(&None)
    });
    reach(
        snapshot == Snapshot::Opening && failovers > 0,
        "the opening is lost, and both clones succeed",
        |model, s| s.log.is_empty() && all_succeed(model, s),
    );
    reach(expires, "the session is evicted unused, and both clones succeed", |model, s| {
        s.members.iter().all(|it| it.phase == Phase::Evicted && it.slots[0].copy.is_none()) && all_succeed(model, s)
    });
    all
}

fn fate(model: &Sessions, state: &State, client: usize, seq: usize) -> Fate {
    let identity = model.identity(client, seq);
    let is_held = state.members.iter().any(|member| member.slots[seq].copy == Some(identity));
    Fate {
        outcome: state.clients[client][seq].outcome,
        is_inherited: identity == Identity::Inherited,
        stored: if is_held { state.committed_number(seq) } else { None },
    }
}

fn fates(model: &Sessions, state: &State) -> impl Iterator<Item = Fate> {
    (0..CLIENTS)
        .flat_map(move |client| (0..model.bounds.appends[client]).map(move |seq| fate(model, state, client, seq)))
}

/// The outcomes of the appends that were made after the snapshot, and are stored in the shared session.
fn stored_outcomes(model: &Sessions, state: &State) -> impl Iterator<Item = Outcome> {
    fates(model, state).filter(|it| it.stored.is_some() && !it.is_inherited).map(|it| it.outcome)
}

fn all_succeed(model: &Sessions, state: &State) -> bool {
    fates(model, state).all(|it| matches!(it.outcome, Outcome::Acknowledged(_) | Outcome::Moved))
}

/// A clone's own session follows all of the shared one in the log.
fn is_in_order(model: &Sessions, state: &State, client: usize) -> bool {
    let first = fate(model, state, client, 0);
    let second = fate(model, state, client, 1);
    second.stored.is_none() || (first.outcome != Outcome::Moved && first.stored < second.stored)
}
