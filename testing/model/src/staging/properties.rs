//! What must hold in every state of the staging model, and what must be reached.

use stateright::{Model, Property};

use super::state::State;
use super::{Action, Staging};

pub(super) fn all() -> Vec<Property<Staging>> {
    vec![
        Property::always("I13: no append is passed over", |_, s: &State| !s.is_reordered),
        Property::always("no member has an append that was sent once and refused by all", refusals_are_true),
        Property::always("the log commits without the client", |model, s: &State| {
            let is_settled = s.commit == s.log && s.view.iter().all(|member| s.replicas[member].staged.is_empty());
            is_settled || servers_proceed(model, s)
        }),
        Property::always("the client resends what no member has", |model: &Staging, s: &State| {
            s.commit == model.bounds.appends || servers_proceed(model, s) || client_proceeds(model, s)
        }),
        Property::sometimes("every append commits", |model: &Staging, s: &State| s.commit == model.bounds.appends),
        Property::sometimes("every copy of a numbered append is dropped", |_, s: &State| {
            (0..s.log).any(|seq| s.replicas.iter().all(|replica| !replica.held().has(seq)))
        }),
        Property::sometimes("a former member has an entry to truncate, and a later append", |_, s: &State| {
            s.replicas.iter().any(|replica| replica.log > s.log && !replica.staged.is_empty())
        }),
    ]
}

/// The client tells its caller that such an append is not stored.
fn refusals_are_true(model: &Staging, state: &State) -> bool {
    let is_refused = |seq: usize| state.lanes[..model.bounds.replicas].iter().all(|lane| lane.refused.has(seq));
    (0..model.bounds.appends).all(|seq| state.sent_earlier.has(seq) || !is_refused(seq) || !state.is_held(seq))
}

fn servers_proceed(model: &Staging, state: &State) -> bool {
    let mut proceeds = false;
    model.server_steps(state, |_| proceeds = true);
    proceeds
}

fn client_proceeds(model: &Staging, state: &State) -> bool {
    state.view.iter().any(|member| {
        model.sendable(state, member).any(|seq| model.next_state(state, Action::Send { member, seq }).is_some())
    })
}
