//! Finding members when nodes are silent, stale, or replaced at the same address.

use flexlog_protocol::api::ShardInfo;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestError, TestRunner};

use super::*;

const NODES: [&str; 3] = ["seed", "b", "c"];

/// A client that was given all nodes, each of which has a member.
fn known_by_address() -> (Bench, [NodeId; 3]) {
    let mut bench = Bench::new();
    let seed_nodes = NODES.map(str::to_owned);
    bench.core = Core::new(Uuid::from_u128(1), &seed_nodes);
    let nodes = [HOME, NodeId(1), NodeId(2)];
    nodes.iter().for_each(|node| bench.core.connected(*node));
    bench.core.learn(HOME, &color_info(&NODES));
    bench.submit_patiently(1);
    let mut sent_to = Vec::new();
    for node in nodes.into_iter().chain(nodes) {
        for request in bench.take(node) {
            match request {
                Request::OpenSession { id, .. } => {
                    bench.core.answer(bench.now, node, Answer::SessionOpened { id, session: bench.session });
                }
                request => sent_to.push((node, matches!(request, Request::Append(_)))),
            }
        }
    }
    sent_to.sort_unstable();
    assert_eq!(sent_to, nodes.map(|node| (node, true)));
    (bench, nodes)
}

/// The color once the third member was replaced by number 4 at the same address.
fn replaced() -> ColorInfo {
    let info = color_info(&NODES);
    let view = View { number: ViewNumber(2), members: [1, 2, 4].map(ReplicaId).to_vec() };
    ColorInfo { shards: vec![ShardInfo { view, ..info.shards[0].clone() }], ..info }
}

impl Bench {
    /// Submits with a deadline beyond the end of any of these tests.
    fn submit_patiently(&mut self, waiter: u32) {
        let deadline = self.now.after(3_600_000_000);
        let job = Job { color: Color(6), records: vec![record("r")], condition: None, deadline, waiter };
        self.core.submit(SHARD, job);
    }

    fn take(&mut self, node: NodeId) -> Vec<Request> {
        self.core.take_requests(self.now, node, &mut self.sent);
        std::mem::take(&mut self.sent)
    }

    /// A member reports the append's number in the view with the new member.
    fn told_by_second(&mut self) {
        let run = Assign::one(self.token(1), Color(6), number(50), 1);
        let view = replaced().shards[0].view.clone();
        let appended =
            Appended { members: vec![ReplicaId(2)], view, settled: false, runs: vec![run], voids: Vec::new() };
        self.core.answer(self.now, NodeId(1), Answer::Appended(appended));
    }

    /// Runs for up to 20 s, in which `silent` nodes do not answer and the others answer lookups with `info`. Returns
    /// whether the new member was sent the append.
    fn reaches_the_new_member(&mut self, silent: &[NodeId], info: &ColorInfo) -> bool {
        for _ in 0..200 {
            self.pass(100_000);
            for node in [HOME, NodeId(1), NodeId(2)] {
                for request in self.take(node) {
                    match request {
                        Request::Append(append) if append.members == [ReplicaId(4)] => return node == NodeId(2),
                        Request::Lookup { id, .. } if !silent.contains(&node) => {
                            self.core.answer(self.now, node, Answer::Color { id, info: info.clone() });
                        }
                        _ => {}
                    }
                }
            }
        }
        false
    }
}

#[test]
fn a_lookup_that_nobody_answers_is_made_elsewhere() {
    let (mut bench, _) = known_by_address();
    bench.told_by_second();
    assert!(bench.reaches_the_new_member(&[HOME], &replaced()));
}

#[test]
fn a_stale_lookup_is_repeated() {
    let (mut bench, _) = known_by_address();
    bench.told_by_second();
    assert!(!bench.reaches_the_new_member(&[], &color_info(&NODES)), "nobody knows of it yet");
    assert!(bench.reaches_the_new_member(&[], &replaced()));
}

#[test]
fn a_shard_is_found_by_a_status_once_the_color_that_led_there_is_deleted() {
    let elsewhere = ShardInfo { shard: ShardId(9), ..shard_info(&NODES) };
    let successor = ColorInfo { color: Color(7), shards: vec![elsewhere], ..color_info(&NODES) };
    for successor in [None, Some(successor)] {
        let (mut bench, _) = known_by_address();
        bench.told_by_second();
        bench.pass(1);
        let [Request::Lookup { id, .. }] = bench.take(HOME)[..] else { panic!("no lookup") };
        let gone = Answer::failed(id, Failure::NoSuchColor("named 'c'".into()));
        bench.core.answer(bench.now, HOME, successor.map_or(gone, |info| Answer::Color { id, info }));
        bench.pass(1);
        let sent: Vec<_> = [HOME, NodeId(1), NodeId(2)].into_iter().flat_map(|node| bench.take(node)).collect();
        assert!(matches!(sent[..], [Request::Status { .. }]), "{sent:?}");
    }
}

#[test]
fn a_known_address_may_come_back_with_another_replica() {
    let (mut bench, nodes) = known_by_address();
    bench.core.disconnected(nodes[2]);
    bench.core.connected(nodes[2]);
    assert!(bench.reaches_the_new_member(&[], &replaced()));
}

/// A shard whose members are replaced and whose nodes fall silent, without notice to the client.
struct Shard {
    bench: Bench,
    /// The replica at each node.
    replicas: [u32; 3],
    view: u32,
    /// Those that the current connection still leads to.
    hears: [bool; 3],
    /// Appends that a member got from the client over a connection that is there still.
    asked: Vec<(usize, u64)>,
    /// Numbered in this view.
    numbers: Vec<u64>,
    submitted: u32,
    done: usize,
    /// Nodes of older versions ignore an append for a former member, instead of refusing it.
    refuses: bool,
    /// A planted bug: the client keeps the result of its first lookup.
    lookups_are_made_once: bool,
}

impl Shard {
    fn new(refuses: bool, lookups_are_made_once: bool) -> Self {
        let (bench, _) = known_by_address();
        let asked = (0..3).map(|node| (node, 1)).collect();
        Self {
            bench,
            replicas: [1, 2, 3],
            view: 1,
            hears: [true; 3],
            asked,
            numbers: Vec::new(),
            submitted: 1,
            done: 0,
            refuses,
            lookups_are_made_once,
        }
    }

    fn info(&self) -> ColorInfo {
        let info = color_info(&NODES);
        let view = View { number: ViewNumber(self.view), members: self.replicas.map(ReplicaId).to_vec() };
        ColorInfo { shards: vec![ShardInfo { view, ..info.shards[0].clone() }], ..info }
    }

    fn submit(&mut self) {
        self.submitted += 1;
        self.bench.submit_patiently(self.submitted);
    }

    fn appended(&mut self, node: usize, seq: u64, settled: bool) {
        let run = Assign::one(self.bench.token(seq), Color(6), number(seq as u32), 1);
        let (members, view) = (vec![ReplicaId(self.replicas[node])], self.info().shards[0].view.clone());
        let appended = Appended { members, view, settled, runs: vec![run], voids: Vec::new() };
        self.bench.core.answer(self.bench.now, NodeId(node as u32), Answer::Appended(appended));
    }

    /// Delivers and answers the client's requests.
    fn exchange(&mut self) {
        for node in 0..3 {
            let id = NodeId(node as u32);
            for request in self.bench.take(id) {
                match request {
                    _ if !self.hears[node] => {}
                    Request::Lookup { id: request, .. } => {
                        let info = if self.lookups_are_made_once { color_info(&NODES) } else { self.info() };
                        let answer = Answer::Color { id: request, info };
                        self.bench.core.answer(self.bench.now, id, answer);
                    }
                    Request::Ping { id: request } => {
                        self.bench.core.answer(self.bench.now, id, Answer::Pong { id: request, holder: false });
                    }
                    Request::Append(request) => {
                        let is_here = request.members == [ReplicaId(self.replicas[node])];
                        for token in request.appends.iter().map(|append| append.token()) {
                            if is_here && self.numbers.contains(&token.seq) {
                                self.appended(node, token.seq, true);
                            } else if is_here {
                                self.asked.push((node, token.seq));
                            } else if self.refuses {
                                let (member, why) = (request.members[0], NotReady);
                                self.bench.core.answer(
                                    self.bench.now,
                                    id,
                                    Answer::AppendRefused { token, member, why },
                                );
                            }
                        }
                    }
                    other => panic!("{other:?}"),
                }
            }
        }
        self.done += self.bench.done().into_iter().filter(|(_, outcome)| outcome.is_ok()).count();
    }

    /// Numbers every append that some member has: the others pull it from there.
    fn number(&mut self) {
        let mut asked = std::mem::take(&mut self.asked);
        asked.sort_unstable();
        self.numbers.extend(asked.iter().map(|(_, seq)| seq));
        for (node, seq) in asked {
            self.appended(node, seq, false);
        }
    }

    /// The connection to a node breaks, and another one is made.
    fn connect_anew(&mut self, node: usize) {
        self.asked.retain(|(at, _)| *at != node);
        self.hears[node] = true;
        self.bench.core.disconnected(NodeId(node as u32));
        self.bench.core.connected(NodeId(node as u32));
    }

    /// Another replica, in a new process at the same address. The client's connection may not notice.
    fn replace(&mut self, node: usize, notices: bool) {
        self.view += 1;
        self.replicas[node] = 3 + self.view;
        self.asked.retain(|(at, _)| *at != node);
        self.hears[node] = false;
        if notices {
            self.connect_anew(node);
        }
    }

    fn step(&mut self, (kind, chance): (u8, u8)) {
        let node = usize::from(chance) % 3;
        match kind {
            0..=3 => self.submit(),
            4..=6 => self.number(),
            7 => self.replace(node, chance.is_multiple_of(2)),
            8 => self.connect_anew(node),
            _ => self.bench.pass(u64::from(chance) * 20_000),
        }
        self.exchange();
    }

    /// After the last fault, and once all dead connections are closed, nothing may wait forever.
    fn settle(&mut self) -> Result<(), TestCaseError> {
        for round in 0..600 {
            self.bench.pass(100_000);
            self.exchange();
            self.number();
            if round % 100 == 99
                && let Some(node) = self.hears.iter().position(|hears| !hears)
            {
                self.connect_anew(node);
            }
        }
        prop_assert_eq!((self.done as u32, self.bench.core.open_appends()), (self.submitted, 0));
        Ok(())
    }
}

type Steps = (bool, Vec<(u8, u8)>);

fn steps() -> impl Strategy<Value = Steps> {
    (any::<bool>(), vec((0_u8..12, any::<u8>()), 0..60))
}

fn run((refuses, steps): Steps, lookups_are_made_once: bool) -> Result<(), TestCaseError> {
    let mut shard = Shard::new(refuses, lookups_are_made_once);
    steps.into_iter().for_each(|step| shard.step(step));
    shard.settle()
}

proptest! {
    #![proptest_config(Config { cases: 1000, failure_persistence: None, ..Config::default() })]
    #[test]
    fn no_append_waits_forever_after_members_are_replaced(steps in steps()) {
        run(steps, false)?;
    }
}

/// The check above detects a core that looks a shard up only once.
#[test]
fn a_core_that_does_not_look_up_again_is_detected() {
    let mut runner = TestRunner::new(Config {
        cases: 1000,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..Config::default()
    });
    let found = runner.run(&steps(), |steps| run(steps, true));
    assert!(matches!(found, Err(TestError::Fail(..))), "{found:?}");
}

#[test]
fn a_list_of_colors_says_where_their_shards_are() {
    let mut core: TestCore = Core::new(Uuid::from_u128(1), &["seed".to_owned()]);
    let colors = vec![color_info(&["b"; 3])];
    core.connected(HOME);
    core.call(Time(500), To::Home, 7, |id| Request::Colors { id, after: None });
    core.answer(Time(0), HOME, Answer::Colors { id: 1, colors });
    core.call(Time(500), AT_SHARD, 8, |id| Request::Tail { id, color: Color(6) });
    let wanted: Vec<_> = core.wanted_nodes().map(|(_, address)| address.to_owned()).collect();
    assert_eq!(wanted, ["seed", "b"]);
}
