//! One test for each rule of a position. Each supplies inputs and checks the list of outputs.

use flexlog_protocol::peer::Range;
use uuid::Uuid;

use super::*;

/// The position under test, its parent, its child position and its own shard.
const ME: Position = Position(3);
const PARENT_POSITION: Position = Position(1);
const CHILD_POSITION: Position = Position(7);
const LEADER: Child = Child::Shard(ShardId(4));
const CHILD: Child = Child::Position(CHILD_POSITION);

fn incarnation(position: Position, epoch: u32) -> Incarnation {
    Incarnation { position, epoch: Epoch(epoch), uuid: Uuid::from_u128(epoch.into()) }
}

pub(super) fn me() -> Incarnation {
    incarnation(ME, 5)
}

fn parent() -> Incarnation {
    incarnation(PARENT_POSITION, 4)
}

fn child() -> Incarnation {
    incarnation(CHILD_POSITION, 3)
}

fn color(owner: Position, wide: bool) -> Color {
    Color::new(owner, wide, 1).unwrap()
}

fn n(epoch: u32, counter: u32) -> SeqNum {
    SeqNum::new(Epoch(epoch), counter)
}

fn order(batch: u64, color: Color, count: u32) -> ToParent {
    ToParent::Order { batch, color, count }
}

fn grant(batch: u64, color: Color, first: SeqNum, count: u32) -> FromParent {
    FromParent::Grant { batch, color, first, count, ends: None }
}

fn sealed(by: Incarnation, colors: &[ColorEnd]) -> ToParent {
    sealed_again(by, 0, colors)
}

fn sealed_again(by: Incarnation, nth: u32, colors: &[ColorEnd]) -> ToParent {
    ToParent::Sealed { by, nth, colors: colors.to_vec(), missing: [].into() }
}

fn wide_end(color: Color, own: &[Range]) -> ColorEnd {
    let end = own.last().map_or(SeqNum::MIN, Range::end);
    ColorEnd { own: own.to_vec(), ..ColorEnd::narrow(color, end, false) }
}

fn down(message: FromParent) -> Output {
    Output::Child { to: CHILD_POSITION, message: PositionEnvelope { from: me(), to: Some(child()), message } }
}

fn seal_down(by: Incarnation) -> Output {
    seal_down_again(by, 0)
}

fn seal_down_again(by: Incarnation, nth: u32) -> Output {
    let message = FromParent::Seal { by, nth };
    Output::Child { to: CHILD_POSITION, message: PositionEnvelope { from: me(), to: None, message } }
}

fn to_leader(message: FromParent) -> Output {
    Output::Shard { to: ShardId(4), message }
}

fn up(to: Incarnation, message: ToParent) -> Output {
    Output::Parent(PositionEnvelope { from: me(), to: Some(to), message })
}

struct Rig(Sequencer);

impl Rig {
    fn new() -> Self {
        let mut sequencer = Sequencer::new(me(), false, &[CHILD, LEADER]).with_limit(128);
        let mut out = Vec::new();
        sequencer.start(&mut out);
        let seal_request = Output::Parent(PositionEnvelope { from: me(), to: None, message: ToParent::RequestSeal });
        assert_eq!(out, [seal_down(me()), to_leader(FromParent::Seal { by: me(), nth: 0 }), seal_request]);
        Self(sequencer)
    }

    /// A position whose children have all sent empty reports.
    fn serving() -> Self {
        let mut rig = Self::new();
        assert_eq!(rig.child(sealed(me(), &[])), []);
        assert_eq!(rig.leader(sealed(me(), &[])), [Output::Serving]);
        rig
    }

    /// A serving position that has answered its parent's seal.
    fn attached() -> Self {
        let mut rig = Self::serving();
        rig.attach(parent());
        rig
    }

    fn attach(&mut self, parent: Incarnation) -> Vec<Output> {
        self.seal(parent, parent);
        self.child(sealed(parent, &[]));
        self.leader(sealed(parent, &[]))
    }

    fn input(&mut self, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.0.handle(input, &mut out);
        out
    }

    fn leader(&mut self, message: ToParent) -> Vec<Output> {
        self.input(Input::Shard { from: ShardId(4), message })
    }

    fn child(&mut self, message: ToParent) -> Vec<Output> {
        self.child_as(child(), message)
    }

    fn child_as(&mut self, from: Incarnation, message: ToParent) -> Vec<Output> {
        let to = (message != ToParent::RequestSeal).then_some(me());
        self.input(Input::Child { from: CHILD_POSITION, message: PositionEnvelope { from, to, message } })
    }

    fn parent_as(&mut self, from: Incarnation, message: FromParent) -> Vec<Output> {
        self.input(Input::Parent(PositionEnvelope { from, to: Some(me()), message }))
    }

    fn seal(&mut self, from: Incarnation, by: Incarnation) -> Vec<Output> {
        self.seal_again(from, by, 0)
    }

    fn seal_again(&mut self, from: Incarnation, by: Incarnation, nth: u32) -> Vec<Output> {
        self.input(Input::Parent(PositionEnvelope { from, to: None, message: FromParent::Seal { by, nth } }))
    }

    fn flush(&mut self) -> Vec<Output> {
        let mut out = Vec::new();
        self.0.flush(&mut out);
        out
    }

    fn assert_ignored(&mut self, step: impl FnOnce(&mut Self) -> Vec<Output>) {
        let before = self.0.status().ignored;
        assert_eq!(step(self), []);
        assert_eq!(self.0.status().ignored, before + 1);
    }
}

#[test]
fn numbering_starts_after_all_children_have_reported() {
    let own = color(ME, false);
    let mut rig = Rig::new();
    rig.assert_ignored(|rig| rig.leader(order(1, own, 1)));
    assert_eq!(rig.leader(sealed(me(), &[ColorEnd::narrow(own, n(2, 9), false)])), []);
    assert_eq!((rig.leader(order(1, own, 2)), rig.0.serves()), (vec![], false), "the request is deferred");
    assert_eq!(rig.0.status().awaited, [CHILD]);
    let granted = FromParent::Grant { batch: 1, color: own, first: n(5, 0), count: 2, ends: Some(n(2, 9)) };
    assert_eq!(rig.child(sealed(me(), &[])), [Output::Serving, to_leader(granted)]);
    rig.assert_ignored(|rig| rig.child(sealed(me(), &[])));
}

#[test]
fn waiting_requests_are_merged_and_the_grant_is_split_exactly() {
    let above = color(PARENT_POSITION, false);
    let mut rig = Rig::serving();
    assert_eq!(rig.leader(order(8, above, 3)), []);
    assert_eq!(rig.flush(), [], "no parent yet");
    rig.attach(parent());
    rig.child(order(2, above, 2));
    assert_eq!(rig.flush(), [up(parent(), order(1, above, 5))]);
    assert_eq!(rig.flush(), []);
    rig.assert_ignored(|rig| rig.parent_as(parent(), grant(1, above, n(4, 10), 4)));
    let split = [to_leader(grant(8, above, n(4, 10), 3)), down(grant(2, above, n(4, 13), 2))];
    assert_eq!(rig.parent_as(parent(), grant(1, above, n(4, 10), 5)), split);
    rig.assert_ignored(|rig| rig.parent_as(parent(), grant(1, above, n(4, 10), 5)));
}

#[test]
fn owned_tails_are_answered_at_once_and_others_share_a_round() {
    let (own, above) = (color(ME, false), color(PARENT_POSITION, false));
    let mut rig = Rig::attached();
    let ask = |round, colors: &[Color]| ToParent::Tails { round, colors: colors.to_vec() };
    let tails = |round, tails: &[(Color, SeqNum, Option<SeqNum>)]| FromParent::Tails { round, tails: tails.to_vec() };
    assert_eq!(rig.leader(ask(3, &[own])), [to_leader(tails(3, &[(own, n(5, 0), None)]))]);
    assert_eq!(rig.leader(ask(4, &[own, above])), []);
    assert_eq!(rig.child(ask(9, &[above])), []);
    assert_eq!(rig.flush(), [up(parent(), ask(1, &[above]))]);
    let answers = [
        to_leader(tails(4, &[(own, n(5, 0), None), (above, n(4, 7), None)])),
        down(tails(9, &[(above, n(4, 7), None)])),
    ];
    assert_eq!(rig.parent_as(parent(), tails(1, &[(above, n(4, 7), None)])), answers);
}

#[test]
fn a_new_parent_gets_the_merged_report_and_the_open_requests() {
    let (own, above) = (color(ME, false), color(PARENT_POSITION, false));
    let mut rig = Rig::attached();
    rig.leader(order(8, above, 3));
    rig.flush();
    rig.leader(order(9, above, 1));
    rig.flush();
    let new = incarnation(PARENT_POSITION, 6);
    assert_eq!(rig.seal(new, new), [seal_down(new), to_leader(FromParent::Seal { by: new, nth: 0 })]);
    rig.assert_ignored(|rig| rig.seal(new, new));
    assert_eq!(
        rig.seal(parent(), parent()),
        [up(new, ToParent::RequestSeal)],
        "the stale incarnation is told of its successor"
    );
    rig.assert_ignored(|rig| rig.parent_as(parent(), grant(1, above, n(4, 0), 3)));
    rig.leader(order(10, above, 1));
    assert_eq!(rig.flush(), [], "nothing before the report");
    let (one, two) = (ColorEnd::narrow(above, n(4, 2), false), ColorEnd::narrow(above, n(4, 5), false));
    assert_eq!(rig.child(sealed(new, &[one])), []);
    let told = rig.leader(sealed(new, &[two.clone(), ColorEnd::narrow(own, n(2, 2), false)]));
    let again = [up(new, sealed(new, &[two])), up(new, order(1, above, 3)), up(new, order(2, above, 1))];
    assert_eq!(told, again, "owned colors are not reported to the parent");
    assert_eq!(rig.flush(), [up(new, order(3, above, 1))]);
    assert_eq!(rig.parent_as(new, grant(1, above, n(6, 0), 3)), [to_leader(grant(8, above, n(6, 0), 3))]);
}

#[test]
fn an_ancestors_seal_is_forwarded_and_the_parent_stays() {
    let root = incarnation(Position(0), 8);
    let mut rig = Rig::serving();
    rig.assert_ignored(|rig| rig.seal(parent(), root));
    rig.attach(parent());
    assert_eq!(rig.seal(parent(), root), [seal_down(root), to_leader(FromParent::Seal { by: root, nth: 0 })]);
    rig.assert_ignored(|rig| rig.seal(parent(), root));
    rig.leader(order(8, color(PARENT_POSITION, false), 3));
    assert_eq!(rig.flush().len(), 1, "the parent has its report");
    rig.child(sealed(root, &[]));
    assert_eq!(rig.leader(sealed(root, &[])), [up(parent(), sealed(root, &[]))]);
}

#[test]
fn a_new_child_gets_all_pending_seals_in_order() {
    let root = incarnation(Position(0), 8);
    let mut rig = Rig::serving();
    rig.seal(parent(), parent());
    rig.seal(parent(), root);
    let seals = |nth| [seal_down_again(me(), nth), seal_down(parent()), seal_down(root)];
    let new = incarnation(CHILD_POSITION, 9);
    assert_eq!(rig.child_as(new, ToParent::RequestSeal), seals(1));
    assert_eq!(rig.input(Input::ChildReplaced(CHILD_POSITION)), seals(2));
    rig.assert_ignored(|rig| rig.child_as(new, sealed_again(me(), 1, &[])));
    rig.assert_ignored(|rig| rig.child_as(new, order(1, color(ME, false), 1)));
    assert_eq!(rig.child_as(new, sealed_again(me(), 2, &[])), []);
    rig.assert_ignored(|rig| rig.child(order(1, color(ME, false), 1)));
    let message = PositionEnvelope { from: me(), to: Some(new), message: FromParent::Stable(vec![]) };
    assert_eq!(
        rig.child(ToParent::RequestSeal),
        [Output::Child { to: CHILD_POSITION, message }],
        "the stale incarnation is told of its successor"
    );
}

#[test]
fn a_late_answer_to_an_earlier_seal_does_not_hide_a_grant() {
    let wide = color(PARENT_POSITION, true);
    let mut rig = Rig::attached();
    rig.seal_again(parent(), parent(), 1);
    rig.assert_ignored(|rig| rig.leader(sealed(parent(), &[])));
    assert_eq!(rig.child(sealed(parent(), &[])), [seal_down_again(parent(), 1)]);
    assert_eq!(rig.child(sealed_again(parent(), 1, &[])), []);
    let report = sealed_again(parent(), 1, &[wide_end(wide, &[Range { first: n(4, 0), count: 3 }])]);
    assert_eq!(rig.leader(report.clone()), [up(parent(), report)]);
}

#[test]
fn requests_are_resent_after_each_new_seal_of_the_parent() {
    let above = color(PARENT_POSITION, false);
    let mut rig = Rig::attached();
    rig.leader(order(8, above, 3));
    rig.flush();
    let seal_request = Output::Parent(PositionEnvelope { from: me(), to: None, message: ToParent::RequestSeal });
    assert_eq!(rig.input(Input::ParentReplaced), [seal_request]);
    rig.leader(order(9, above, 1));
    assert_eq!(rig.flush(), [], "the parent would ignore a request");
    rig.assert_ignored(|rig| rig.seal(parent(), parent()));
    let again = |rig: &mut Rig, nth| {
        rig.seal_again(parent(), parent(), nth);
        rig.child(sealed_again(parent(), nth, &[]));
        rig.leader(sealed_again(parent(), nth, &[]))
    };
    let told = |nth| [up(parent(), sealed_again(parent(), nth, &[])), up(parent(), order(1, above, 3))];
    assert_eq!(again(&mut rig, 1), told(1), "the same parent seals again");
    rig.assert_ignored(|rig| rig.seal_again(parent(), parent(), 1));
    assert_eq!(again(&mut rig, 2), told(2), "the parent seals after a loss that this position has not noticed");
    assert_eq!(
        rig.child(ToParent::RequestSeal),
        [seal_down_again(me(), 1)],
        "this position also seals its child again"
    );
    rig.assert_ignored(|rig| rig.child(order(1, above, 1)));
    assert_eq!(rig.child(sealed_again(me(), 1, &[])), []);
}

#[test]
fn a_replaced_childs_report_does_not_count_for_its_successor() {
    let above = color(PARENT_POSITION, false);
    let new = incarnation(CHILD_POSITION, 9);
    let mut rig = Rig::attached();
    rig.input(Input::ChildReplaced(CHILD_POSITION));
    // The replacing incarnation is not known yet.
    assert_eq!(rig.child(sealed_again(me(), 1, &[])), []);
    rig.child(order(1, above, 2));
    rig.flush();
    rig.child_as(new, ToParent::RequestSeal);
    rig.child_as(new, sealed_again(me(), 2, &[]));
    assert_eq!(rig.parent_as(parent(), grant(1, above, n(4, 0), 2)), [], "the new child requested nothing");

    let mut rig = Rig::attached();
    rig.child_as(new, ToParent::RequestSeal);
    rig.assert_ignored(|rig| rig.child(sealed_again(me(), 1, &[])));
}

#[test]
fn a_parent_that_is_about_to_seal_again_gets_one_answer() {
    let above = color(PARENT_POSITION, false);
    let mut rig = Rig::serving();
    rig.leader(order(8, above, 3));
    rig.seal(parent(), parent());
    rig.child(sealed(parent(), &[]));
    assert_eq!(rig.input(Input::ParentReplaced).len(), 1);
    assert_eq!(rig.leader(sealed(parent(), &[])), [], "the answer waits for the parent's next seal");
    assert_eq!(rig.flush(), []);
    assert_eq!(rig.seal_again(parent(), parent(), 1), [up(parent(), sealed_again(parent(), 1, &[]))]);
    assert_eq!(rig.flush(), [up(parent(), order(1, above, 3))]);
}

#[test]
fn numbers_granted_for_a_replaced_child_are_lost() {
    let above = color(PARENT_POSITION, true);
    let mut rig = Rig::attached();
    rig.child(order(1, above, 2));
    rig.leader(order(1, above, 3));
    rig.flush();
    rig.input(Input::ChildReplaced(CHILD_POSITION));
    rig.child_as(incarnation(CHILD_POSITION, 9), sealed(me(), &[]));
    assert_eq!(rig.parent_as(parent(), grant(1, above, n(4, 0), 5)), [to_leader(grant(1, above, n(4, 2), 3))]);
    assert_eq!(rig.flush(), [up(parent(), ToParent::Settle(vec![(above, n(4, 2))]))], "lost, so it is not waited for");
    rig.leader(ToParent::Settle(vec![(above, n(4, 5))]));
    assert_eq!(rig.flush(), [up(parent(), ToParent::Settle(vec![(above, n(4, 5))]))]);
}

#[test]
fn an_owner_sends_stable_to_followers() {
    let own = color(ME, true);
    let stable = |upto| FromParent::Stable(vec![(own, upto)]);
    let mut rig = Rig::serving();
    rig.leader(order(1, own, 2));
    assert_eq!(rig.flush(), [to_leader(stable(n(5, 0)))]);
    rig.child(order(1, own, 2));
    assert_eq!(rig.flush(), [down(stable(n(5, 0)))]);
    rig.child(ToParent::Settle(vec![(own, n(5, 4))]));
    assert_eq!(rig.flush(), [], "the leader has not settled");
    rig.leader(ToParent::Settle(vec![(own, n(5, 2))]));
    assert_eq!(rig.flush(), [down(stable(n(5, 4))), to_leader(stable(n(5, 4)))]);
    rig.child(order(2, own, 4));
    rig.input(Input::ChildReplaced(CHILD_POSITION));
    let (new, kept) = (incarnation(CHILD_POSITION, 9), Range { first: n(5, 5), count: 1 });
    rig.child_as(new, sealed_again(me(), 1, &[wide_end(own, &[kept])]));
    let message = PositionEnvelope { from: me(), to: Some(new), message: stable(n(5, 5)) };
    let told = [Output::Child { to: CHILD_POSITION, message }, to_leader(stable(n(5, 5)))];
    assert_eq!(rig.flush(), told, "unreported numbers are lost, and reported ones hold back stable");
}

#[test]
fn a_color_first_reported_by_a_new_child_is_stable_up_to_its_tail() {
    let own = color(ME, true);
    let mut rig = Rig::serving();
    rig.input(Input::ChildReplaced(CHILD_POSITION));
    rig.child(sealed_again(me(), 1, &[wide_end(own, &[])]));
    assert_eq!(rig.flush(), [down(FromParent::Stable(vec![(own, n(5, 0))]))]);
}

#[test]
fn the_parents_stable_goes_only_to_followers() {
    let above = color(PARENT_POSITION, true);
    let stable = || FromParent::Stable(vec![(above, n(4, 6))]);
    let mut rig = Rig::attached();
    rig.leader(ToParent::Tails { round: 1, colors: vec![above] });
    rig.flush();
    assert_eq!((rig.parent_as(parent(), stable()), rig.flush()), (vec![], vec![to_leader(stable())]));
    assert_eq!((rig.parent_as(parent(), stable()), rig.flush()), (vec![], vec![]), "once");
}

#[test]
fn stable_without_followers_is_kept_for_later_ones() {
    let above = color(PARENT_POSITION, true);
    let mut rig = Rig::serving();
    rig.seal(parent(), parent());
    rig.child(sealed(parent(), &[]));
    // A member queried its leader meanwhile, so the parent learns of the color before this position does.
    assert_eq!(rig.leader(sealed(parent(), &[wide_end(above, &[])])).len(), 1);
    let stable = || FromParent::Stable(vec![(above, n(4, 6))]);
    assert_eq!((rig.parent_as(parent(), stable()), rig.flush()), (vec![], vec![]));
    rig.leader(ToParent::Tails { round: 1, colors: vec![above] });
    assert!(rig.flush().contains(&to_leader(stable())));
}

#[test]
fn a_full_epoch_is_reported_once_shortly_before_its_end() {
    let own = color(ME, false);
    let mut rig = Rig::serving();
    assert_eq!(rig.leader(order(1, own, 126)).len(), 1);
    assert_eq!(rig.leader(order(2, own, 1)), [to_leader(grant(2, own, n(5, 126), 1)), Output::EpochFull]);
    assert_eq!(rig.leader(order(3, own, 1)), [to_leader(grant(3, own, n(5, 127), 1))]);
    assert_eq!(rig.leader(order(4, own, 1)), []);
}

#[test]
fn the_root_grants_no_numbers_of_a_color_without_an_owner() {
    let foreign = color(Position(6), false);
    let mut rig = Rig(Sequencer::new(me(), true, &[LEADER]));
    rig.leader(sealed(me(), &[]));
    rig.assert_ignored(|rig| rig.leader(order(1, foreign, 1)));
    rig.assert_ignored(|rig| rig.seal(parent(), parent()));
    let tails = FromParent::Tails { round: 1, tails: vec![(foreign, SeqNum::MIN, None)] };
    assert_eq!(rig.leader(ToParent::Tails { round: 1, colors: vec![foreign] }), [to_leader(tails)]);
}

#[test]
fn a_neighbour_replaced_before_this_claim_is_ignored() {
    let mut sequencer = Sequencer::new(me(), false, &[CHILD])
        .with_neighbours([(PARENT_POSITION, Epoch(4)), (CHILD_POSITION, Epoch(3))]);
    let mut out = Vec::new();
    sequencer.start(&mut out);
    out.clear();
    let (old_parent, old_child) = (incarnation(PARENT_POSITION, 3), incarnation(CHILD_POSITION, 2));
    let seal = FromParent::Seal { by: old_parent, nth: 0 };
    sequencer.handle(Input::Parent(PositionEnvelope { from: old_parent, to: None, message: seal }), &mut out);
    let report = PositionEnvelope { from: old_child, to: Some(me()), message: sealed(me(), &[]) };
    sequencer.handle(Input::Child { from: CHILD_POSITION, message: report.clone() }, &mut out);
    let seal_request = PositionEnvelope { from: old_child, to: None, message: ToParent::RequestSeal };
    sequencer.handle(Input::Child { from: CHILD_POSITION, message: seal_request }, &mut out);
    // The only outputs tell them that they were replaced.
    assert_eq!((out.len(), sequencer.serves(), sequencer.status().ignored), (2, false, 3));
    sequencer
        .handle(Input::Child { from: CHILD_POSITION, message: PositionEnvelope { from: child(), ..report } }, &mut out);
    assert!(sequencer.serves());
}

/// Metadata that was rolled back reuses epochs.
#[test]
fn a_position_with_a_reused_epoch_claims_again() {
    let own = color(ME, false);
    for seen in [5, 6] {
        let mut rig = Rig::new();
        assert_eq!(rig.leader(sealed(me(), &[ColorEnd::narrow(own, n(seen, 9), false)])), []);
        assert_eq!(rig.child(sealed(me(), &[])), [Output::EpochFull]);
        assert_eq!((rig.leader(order(1, own, 2)), rig.0.serves()), (vec![], false), "numbers of {seen} were given");
    }
    // Readers saw a stable mark in the epoch of another incarnation, which granted no number.
    let told = ColorEnd { stable: n(5, 0), ..wide_end(color(ME, true), &[]) };
    let mut rig = Rig::new();
    rig.leader(sealed(me(), &[told]));
    assert_eq!(rig.child(sealed(me(), &[])), [Output::EpochFull]);
    // One notice from a neighbour that knows a newer incarnation is enough. It may know only the epoch.
    let newer = Incarnation { uuid: Uuid::from_u128(77), ..me() };
    let by_epoch = |epoch| Incarnation { uuid: Uuid::nil(), ..incarnation(ME, epoch) };
    let seal_request = |to| Input::Child {
        from: CHILD_POSITION,
        message: PositionEnvelope { from: child(), to: Some(to), message: ToParent::RequestSeal },
    };
    let rejection =
        |to| Input::Parent(PositionEnvelope { from: parent(), to: Some(to), message: FromParent::Stable(vec![]) });
    for told in [seal_request(newer), rejection(newer), seal_request(by_epoch(6)), rejection(by_epoch(6))] {
        let mut rig = Rig::serving();
        assert_eq!(rig.input(told.clone()), [Output::EpochFull]);
        assert_eq!(rig.input(told), []);
    }
    for mine_or_older in [incarnation(ME, 4), by_epoch(5)] {
        Rig::serving().assert_ignored(|rig| rig.input(seal_request(mine_or_older)));
        Rig::serving().assert_ignored(|rig| rig.input(rejection(mine_or_older)));
    }
}

#[test]
fn a_replaced_neighbour_is_told_of_its_successor() {
    let mut rig = Rig::attached();
    for claimed_again in [incarnation(PARENT_POSITION, 3), Incarnation { uuid: Uuid::from_u128(77), ..parent() }] {
        assert_eq!(rig.seal(claimed_again, claimed_again), [up(parent(), ToParent::RequestSeal)]);
    }
    let rejection = |to| {
        let message = PositionEnvelope { from: me(), to: Some(to), message: FromParent::Stable(vec![]) };
        Output::Child { to: CHILD_POSITION, message }
    };
    assert_eq!(rig.child_as(incarnation(CHILD_POSITION, 2), ToParent::RequestSeal), [rejection(child())]);

    let mut out = Vec::new();
    let mut rig = Rig(Sequencer::new(me(), false, &[CHILD])
        .with_neighbours([(PARENT_POSITION, Epoch(9)), (CHILD_POSITION, Epoch(8))]));
    rig.0.start(&mut out);
    let claimed = |position, epoch| Incarnation { uuid: Uuid::nil(), ..incarnation(position, epoch) };
    assert_eq!(rig.seal(parent(), parent()), [up(claimed(PARENT_POSITION, 9), ToParent::RequestSeal)]);
    assert_eq!(rig.child_as(child(), ToParent::RequestSeal), [rejection(claimed(CHILD_POSITION, 8))]);
}

#[test]
fn an_owner_does_not_number_below_an_epoch_that_readers_have_seen() {
    for (told, expected) in [(4, Output::Serving), (6, Output::EpochFull)] {
        let end = ColorEnd { stable: n(told, 0), ..ColorEnd::narrow(color(ME, false), SeqNum::MIN, false) };
        let mut rig = Rig(Sequencer::new(me(), true, &[LEADER]));
        assert!(rig.leader(sealed(me(), &[end])).contains(&expected), "{told}");
    }
}

pub(super) fn attached() -> Sequencer {
    Rig::attached().0
}

/// Asserts that the position is valid, and that `plant` breaks the invariant whose description contains `words`.
pub(super) fn assert_caught(mut position: Sequencer, plant: impl FnOnce(&mut Sequencer), words: &str) {
    assert_eq!(position.validate(), Ok(()));
    plant(&mut position);
    assert!(position.validate().is_err_and(|broken| broken.contains(words)), "{:?}", position.validate());
}

#[test]
fn a_wrong_state_is_caught() {
    assert_caught(
        attached(),
        |position| _ = position.min_epochs.insert(PARENT_POSITION, Epoch(9)),
        "a replaced parent",
    );
    assert_caught(attached(), |position| position.role = Role::Recovering(Recovery::default()), "recovery ends");
    let overflow = |position: &mut Sequencer| {
        let Role::Serving(owner) = &mut position.role else { panic!("it serves") };
        owner.grant(color(ME, false), 200);
    };
    assert_caught(attached(), overflow, "a full epoch");
    let begin_round = |position: &mut Sequencer| {
        position.rounds.push(Query { from: 0, id: 1, colors: vec![color(PARENT_POSITION, false)] });
        position.rounds.begin(|_| true);
    };
    assert_caught(Rig::serving().0, begin_round, "before a parent has sealed");
    let mut rig = Rig::new();
    rig.seal(parent(), parent());
    assert_caught(rig.0, begin_round, "during recovery");
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "a replaced parent")]
fn a_step_checks_the_invariants() {
    attached().with_neighbours([(PARENT_POSITION, Epoch(9))]).flush(&mut Vec::new());
}

#[test]
fn ignored_messages_are_counted_by_cause() {
    let mut rig = Rig::attached();
    let red = color(PARENT_POSITION, false);
    rig.child_as(incarnation(CHILD_POSITION, 2), order(1, red, 1));
    (0..2).for_each(|_| _ = rig.input(Input::Shard { from: ShardId(99), message: order(1, red, 1) }));
    (0..3).for_each(|_| _ = rig.parent_as(parent(), grant(1, red, n(4, 0), 1)));
    assert_eq!((rig.0.ignored, rig.0.status().ignored), (Ignored { stale: 1, malformed: 2, out_of_turn: 3 }, 6));
}
