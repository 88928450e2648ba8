//! What must hold in every state of the shard model, and what must be reached.

use stateright::Property;

use super::Shard;
use super::state::{Body, Cas, Entry, Number, Phase, Set, State, assigned, common_prefix, number_of, view_at};

pub(super) fn all() -> Vec<Property<Shard>> {
    vec![
        Property::always("I1: no settled number names two tokens, no token settles twice", |_, s: &State| i1(s)),
        Property::always("I2: a number is asked for when enough members have the record", |_, s: &State| {
            !s.history.broken.asked_early
        }),
        Property::always("I2: what is committed is on every member of the view", |_, s: &State| i2(s)),
        Property::always("I2: a durable entry has its record", |_, s: &State| {
            s.members.iter().all(|member| assigned(member.durable_log()).all(|(token, _)| member.records.has(token)))
        }),
        Property::sometimes(
            "every copy of a numbered record is lost, and the next leaf goes on",
            |model, s: &State| {
                let bounds = model.bounds;
                let all_drop = bounds.dropping.min(bounds.restarts.into()) >= bounds.members;
                is_left_behind(s) || !(bounds.fast || all_drop) || bounds.restarts == 0 || bounds.changes == 0
            },
        ),
        Property::always("I3: what is acknowledged is on every member of the view", |_, s: &State| i3(s)),
        Property::always("I4: acknowledged before sent is numbered before", |_, s: &State| i4(s)),
        Property::always("I5: what is acknowledged is in the log that a later leaf recovers", |_, s: &State| i5(s)),
        Property::always("I6: committed logs are alike, without gaps, an epoch has one end", |_, s: &State| {
            !s.history.broken.forked && i6(&s.history.settled)
        }),
        Property::always("a leaf loads the end that its log has", |_, s: &State| !s.history.broken.loaded_wrong),
        Property::always("logs that seal to one leaf are prefixes of the longest", |_, s: &State| {
            !s.history.broken.diverged
        }),
        Property::always("I9: what an old incarnation says changes nothing", |_, s: &State| {
            !s.history.broken.old_counted
        }),
        Property::sometimes("a member is exchanged during recovery, and the new view commits", |model, s: &State| {
            let is_exchange = |before: Set, after: Set| !before.covers(after) && !after.covers(before);
            has_view(s, is_exchange) || !model.bounds.exchanges
        }),
        Property::sometimes("a whole view has an entry that a new member lacks", |model, s: &State| {
            is_on_old_view_only(s) || !model.bounds.exchanges || model.bounds.replicas < 4
        }),
        Property::always("a tail is above all that was acknowledged before the question", |_, s: &State| {
            !s.history.broken.tail_low
        }),
        Property::sometimes("every token is acknowledged", |model, s: &State| {
            s.history.acked.iter().take(model.bounds.tokens).all(|number| *number != Number::NONE)
        }),
        Property::sometimes("an assignment that was not committed survives a failover", |model, s: &State| {
            survives(s) || model.bounds.leaves < 2
        }),
        Property::sometimes("an assignment that was not committed is lost, and the token gets another", |model, s| {
            lost(s) || model.bounds.leaves < 2 || model.bounds.changes == 0
        }),
        Property::sometimes("an epoch is ended", |model, s: &State| {
            s.history.settled.iter().any(|entry| matches!(entry.body, Body::EpochEnd { .. }))
                || model.bounds.leaves < 2
                || model.bounds.tokens < 2
        }),
        Property::sometimes("a member is dropped, and the rest goes on", |model, s: &State| {
            let bounds = model.bounds;
            let may_drop = bounds.changes > u8::from(bounds.members as u32 <= bounds.min_view);
            has_view(s, |before, after| after.len() < before.len()) || !may_drop
        }),
        Property::sometimes("a member that lost the end of its log has it again", |model, s: &State| {
            s.cuts > 0 && s.short.is_empty() && s.leaves.len() > 1 || model.bounds.cuts == 0
        }),
        Property::sometimes("a learner is added", |model, s: &State| {
            let bounds = model.bounds;
            let may_add = bounds.changes > u8::from(bounds.members == bounds.replicas);
            has_view(s, |before, after| after.len() > before.len()) || !may_add
        }),
        Property::sometimes("a change in doubt was applied, and only the next leaf knows", |model, s: &State| {
            let deposed = &s.leaves[..s.leaves.len() - 1];
            deposed.iter().any(|leaf| leaf.cas == Cas::Applied && matches!(s.last_leaf().phase, Phase::Serving))
                || model.bounds.leaves < 2
                || model.bounds.changes == 0
        }),
        Property::sometimes("a change in doubt was refused, and the old leaf steps down", |model, s: &State| {
            s.leaves.iter().any(|leaf| matches!(leaf.phase, Phase::Stopped))
                || model.bounds.leaves < 2
                || model.bounds.changes == 0
        }),
        Property::sometimes(
            "an old leaf is asked for the tail, and a member that follows it confirms",
            |model, s: &State| {
                s.leaves.iter().any(|leaf| leaf.round.is_some_and(|confirmed| !confirmed.is_empty()))
                    || model.bounds.asks == 0
                    || model.bounds.leaves < 2
            },
        ),
    ]
}

fn i1(s: &State) -> bool {
    let log = &s.history.settled;
    let twice = assigned(log).enumerate().any(|(place, (token, number))| {
        assigned(log).skip(place + 1).any(|(other, same)| other == token || same == number)
    });
    !twice && !s.history.broken.told_twice
}

fn i2(s: &State) -> bool {
    let settled = &s.history.settled;
    s.whole().all(|member| common_prefix(s.members[member].durable_log(), settled) == settled.len())
}

fn i3(s: &State) -> bool {
    s.told().all(|(token, number)| {
        s.whole().all(|member| {
            let of = &s.members[member];
            of.records.has(token) && number_of(of.durable_log(), token) == Some(number)
        })
    })
}

fn i4(s: &State) -> bool {
    assigned(&s.history.settled).all(|(token, number)| number > s.history.floors[token])
}

fn i5(s: &State) -> bool {
    let leaf = s.last_leaf();
    if matches!(leaf.phase, Phase::Sealing) {
        return true;
    }
    let settled = &s.history.settled;
    common_prefix(settled, &leaf.log) == settled.len()
        && s.told().all(|(token, number)| number_of(&leaf.log, token) == Some(number))
}

/// Whether all members of the first view have an entry, and a member of the current view does not.
fn is_on_old_view_only(s: &State) -> bool {
    let has_entry = |member: usize| number_of(s.members[member].durable_log(), 0).is_some();
    view_at(&s.history.settled, 0).is_some_and(|first| first.members.iter().all(has_entry)) && !s.whole().all(has_entry)
}

/// Within an epoch numbers go up from 0 without gaps; an epoch that is ended has as many as its end says, none later.
fn i6(log: &[Entry]) -> bool {
    let mut next = Number { epoch: 1, counter: 0 };
    let mut closed = Number::NONE;
    log.iter().all(|entry| match entry.body {
        Body::NewView(_) => true,
        Body::Assign { number, .. } => {
            // The first number of a color opens its first epoch, whichever that is.
            let first = next == Number { epoch: 1, counter: 0 } && number.counter == 0;
            let good = number == next || first;
            next = number.next();
            good
        }
        Body::EpochEnd { end, next: goes_on } => {
            // It is written again when epochs without a number lie between.
            let good = (end == next || end == closed && next.counter == 0) && goes_on >= next.epoch.max(end.epoch + 1);
            closed = end;
            next = Number { epoch: goes_on, counter: 0 };
            good
        }
    })
}

fn survives(s: &State) -> bool {
    let leaf = s.last_leaf();
    let settled = s.history.settled.len();
    matches!(leaf.phase, Phase::Recovering(_)) && assigned(&leaf.log[settled.min(leaf.log.len())..]).count() > 0
}

fn lost(s: &State) -> bool {
    let leaf = s.last_leaf();
    let gone = |(token, number)| number_of(&leaf.log, token).is_some_and(|other| other != number);
    s.leaves.len() > 1
        && matches!(leaf.phase, Phase::Serving)
        && s.members.iter().any(|member| assigned(&member.log).any(gone))
}

/// Whether an old leaf has numbered a token whose record no member has, and a later leaf serves without that entry.
fn is_left_behind(s: &State) -> bool {
    let is_lost = |(token, _)| s.members.iter().all(|member| !member.holds(token));
    let deposed = &s.leaves[..s.leaves.len() - 1];
    matches!(s.last_leaf().phase, Phase::Serving) && deposed.iter().any(|leaf| assigned(&leaf.log).any(is_lost))
}

/// Whether two successive views of the committed log satisfy `compare`.
fn has_view(s: &State, compare: impl Fn(Set, Set) -> bool) -> bool {
    let views = || {
        s.history.settled.iter().filter_map(|entry| match entry.body {
            Body::NewView(view) => Some(view.members),
            _ => None,
        })
    };
    views().zip(views().skip(1)).any(|(before, after)| compare(before, after))
}
