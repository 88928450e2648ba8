//! Scenarios, and a simulation of members that come and go while coordinators change.

use proptest::prelude::*;

use super::*;

const SESSION: Duration = Duration::from_secs(10);
const REBALANCE: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(500);

fn request(identity: &Identity, new_id: String) -> Join {
    let profile = Profile {
        identity: identity.clone(),
        client_id: String::new(),
        host: String::new(),
        session_timeout: SESSION,
        rebalance_timeout: REBALANCE,
        protocols: vec![("range".to_owned(), Bytes::new())],
        assignment: Bytes::new(),
    };
    Join { profile, protocol_type: "consumer".to_owned(), new_id, confirms_id: true }
}

#[derive(Default)]
enum Doing {
    #[default]
    Nothing,
    Starting,
    Joining(Reply<Joined>),
    Syncing(Reply<Bytes>),
    Consuming(Bytes),
}

/// A consumer, as clients behave.
#[derive(Default)]
struct Consumer {
    identity: Identity,
    generation: i32,
    doing: Doing,
}

struct World {
    group: Group,
    stored: Membership,
    consumers: [Consumer; 4],
    now: Instant,
    ids: u32,
    /// A planted bug: assignments are handed out without being stored.
    skips_the_store: bool,
}

impl World {
    /// Consumers 2 and 3 are static.
    fn new() -> Self {
        let now = Instant::now();
        let mut consumers: [Consumer; 4] = Default::default();
        (2..4).for_each(|index| consumers[index].identity.instance = Some(format!("static-{index}")));
        let group = Group::restore(Membership::default(), now);
        Self { group, stored: Membership::default(), consumers, now, ids: 0, skips_the_store: false }
    }

    fn start(&mut self, index: usize) {
        let consumer = &mut self.consumers[index];
        consumer.identity.id.clear();
        consumer.doing = Doing::Starting;
    }

    fn save(&mut self) {
        if let Some(membership) = self.group.take_unsaved() {
            self.group.saved(membership.generation, self.now);
            if !self.skips_the_store {
                self.stored = membership;
            }
        }
    }

    fn change_coordinator(&mut self) {
        self.group = Group::restore(self.stored.clone(), self.now);
    }

    /// Takes a consumer's next step.
    fn act(&mut self, index: usize) {
        self.ids += 1;
        let (group, consumer, now) = (&mut self.group, &mut self.consumers[index], self.now);
        let new_id = format!("member-{}", self.ids);
        let next: Result<Doing> = match mem::take(&mut consumer.doing) {
            Doing::Nothing => Ok(Doing::Nothing),
            Doing::Starting => group.join(request(&consumer.identity, new_id.clone()), now).map(Doing::Joining),
            Doing::Joining(mut reply) => match received(&mut reply) {
                None => Ok(Doing::Joining(reply)),
                Some(joined) => joined.and_then(|joined| {
                    (consumer.identity.id, consumer.generation) = (joined.member_id, joined.generation);
                    // The leader gives each member a partition of its own, named by the generation and a number.
                    let assign = |(nth, (member, _)): (usize, (Identity, _))| {
                        (member.id, format!("{} {nth}", joined.generation).into())
                    };
                    let assignments = joined.members.into_iter().enumerate().map(assign).collect();
                    group.sync(&consumer.identity, consumer.generation, assignments, now).map(Doing::Syncing)
                }),
            },
            Doing::Syncing(mut reply) => {
                received(&mut reply).map_or(Ok(Doing::Syncing(reply)), |it| it.map(Doing::Consuming))
            }
            Doing::Consuming(assignment) => {
                group.heartbeat(&consumer.identity, consumer.generation, now).map(|()| Doing::Consuming(assignment))
            }
        };
        consumer.doing = next.unwrap_or_else(|error| {
            match error.code {
                Code::MEMBER_ID_REQUIRED => consumer.identity.id = new_id,
                Code::UNKNOWN_MEMBER_ID => consumer.identity.id.clear(),
                Code::FENCED_INSTANCE_ID => panic!("the only instance of consumer {index} is fenced"),
                _ => {}
            }
            Doing::Starting
        });
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.group.tick(self.now);
    }

    /// Lets everybody act for this long.
    fn run(&mut self, time: Duration) {
        for _ in 0..time.div_duration_f64(STEP) as u32 {
            (0..4).for_each(|index| self.act(index));
            self.save();
            self.pass(STEP);
        }
    }

    /// The assignments of the consumers that have one.
    fn assignments(&self) -> Vec<Bytes> {
        let of = |consumer: &Consumer| if let Doing::Consuming(it) = &consumer.doing { Some(it.clone()) } else { None };
        self.consumers.iter().filter_map(of).collect()
    }

    /// No two consumers have the same partition in one generation, even across coordinators.
    fn is_exclusive(&self) -> bool {
        BTreeSet::from_iter(self.assignments()).len() == self.assignments().len()
    }
}

fn received<T>(reply: &mut Reply<T>) -> Option<Result<T>> {
    match reply.try_recv() {
        Err(oneshot::error::TryRecvError::Empty) => None,
        outcome => Some(outcome.unwrap_or(Err(Code::NOT_COORDINATOR)).map_err(Into::into)),
    }
}

proptest! {
    #[test]
    fn partitions_stay_exclusive_and_all_members_get_one_in_the_end(
        steps in proptest::collection::vec((0..24, 0..4_usize), 0..300),
    ) {
        let mut world = World::new();
        for (action, index) in steps {
            match action {
                0 | 1 => world.start(index),
                2 => world.consumers[index].doing = Doing::Nothing,
                3 => {
                    let _ = world.group.leave(&world.consumers[index].identity, world.now);
                    world.consumers[index].doing = Doing::Nothing;
                }
                4 => world.change_coordinator(),
                5 => world.pass(SESSION),
                6..9 => world.pass(STEP),
                9..12 => world.save(),
                _ => world.act(index),
            }
            prop_assert!(world.is_exclusive());
        }
        world.run(2 * (SESSION + REBALANCE));
        let running = world.consumers.iter().filter(|consumer| !matches!(consumer.doing, Doing::Nothing)).count();
        let expected = (0..running).map(|nth| Bytes::from(format!("{} {nth}", world.group.generation)));
        prop_assert_eq!(BTreeSet::from_iter(world.assignments()), expected.collect());
        prop_assert_eq!(&world.stored.members.len(), &running);
    }
}

#[test]
fn the_check_finds_assignments_that_were_not_stored() {
    for skips_the_store in [false, true] {
        let mut world = World { skips_the_store, ..World::new() };
        world.start(0);
        world.run(SESSION);
        // The first consumer is paused while another joins at the next coordinator.
        let paused = mem::take(&mut world.consumers[0].doing);
        world.change_coordinator();
        world.start(1);
        world.run(2 * SESSION);
        world.consumers[0].doing = paused;
        assert_eq!(world.is_exclusive(), !skips_the_store);
    }
}

#[test]
fn members_that_start_together_need_one_rebalance() {
    let mut world = World::new();
    (0..4).for_each(|index| world.start(index));
    world.run(SESSION);
    assert_eq!((world.group.generation, world.assignments().len()), (1, 4));
    world.change_coordinator();
    world.run(2 * SESSION);
    assert_eq!((world.group.generation, world.assignments().len()), (1, 4));
}

#[test]
fn a_static_member_restarts_without_a_rebalance_and_fences_its_predecessor() {
    let mut world = World::new();
    (2..4).for_each(|index| world.start(index));
    world.run(SESSION);
    let before = world.assignments();
    for index in 2..4 {
        let predecessor = world.consumers[index].identity.clone();
        world.start(index);
        world.run(SESSION);
        assert_eq!(world.assignments(), before);
        assert_eq!(world.group.heartbeat(&predecessor, 1, world.now), Err(Code::FENCED_INSTANCE_ID.into()));
    }
}

#[test]
fn a_member_without_a_shared_protocol_is_refused() {
    let mut world = World::new();
    world.start(0);
    world.run(SESSION);
    let mut join = request(&Identity::default(), "new".to_owned());
    join.profile.protocols[0].0 = "sticky".to_owned();
    assert_eq!(world.group.join(join, world.now).unwrap_err().code, Code::INCONSISTENT_GROUP_PROTOCOL);
    assert_eq!(world.group.state_name(), "Stable");
}

#[test]
fn members_that_vanish_at_any_step_leave_an_idle_group() {
    for steps in 1..20 {
        for changes_coordinator in [false, true] {
            let mut world = World::new();
            (0..4).for_each(|index| world.start(index));
            world.run(STEP * steps);
            assert!(!world.group.is_idle());
            world.consumers = Default::default();
            if changes_coordinator {
                world.change_coordinator();
            }
            world.run(2 * REBALANCE);
            assert!(world.group.is_idle() && world.stored.members.is_empty(), "after {steps} steps");
        }
    }
}
