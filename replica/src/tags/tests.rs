use super::*;
use flexlog_protocol::quota::KEY_PREFIX;
use flexlog_protocol::{Epoch, Position, SessionId, ShardId};

const COLOR: Color = Color(7);

impl Tags {
    pub(crate) fn restore(
        lasts: impl IntoIterator<Item = (Color, Tag, SeqNum)>,
        trims: impl IntoIterator<Item = (Color, Tag, SeqNum)>,
    ) -> Self {
        let mut tags = Self::default();
        for (color, tag, last) in lasts {
            tags.apply(color, Change::Last(tag.as_bytes(), Some(last)));
        }
        for (color, tag, upto) in trims {
            tags.raise_trim(color, &tag, upto);
        }
        tags
    }

    fn lasts(&mut self) -> Vec<(Color, Tag, SeqNum)> {
        self.merge_all();
        let (mut scan, mut all) = (self.committed.lasts.scan_all(&[]), Vec::new());
        while let Some((key, last)) = scan.next_entry().unwrap() {
            let (color, tag) = split_key(key).unwrap();
            all.extend(last.map(|last| (color, Tag::new(tag.to_vec()).unwrap(), last)));
        }
        all
    }

    fn trim_points(&self) -> Vec<(Color, Tag, SeqNum)> {
        let of_color = |(color, _)| self.highest_trim_points(color).map(move |(tag, point)| (color, tag, point));
        self.committed.trims_from(Color(0)).flat_map(of_color).collect()
    }
}

fn n(counter: u32) -> SeqNum {
    SeqNum::new(Epoch(1), counter)
}

fn tag(name: &'static str) -> Tag {
    Tag::new(name).unwrap()
}

fn marks(tags: &[&'static str], condition: Option<Condition>) -> Marks {
    Marks { condition: condition.map(Guard::One), tags: (0..).zip(tags).map(|(at, name)| (at, tag(name))).collect() }
}

fn if_last(name: &'static str, last: Option<SeqNum>) -> Option<Condition> {
    Some(Condition::Tag { tag: tag(name), last })
}

#[test]
fn a_producer_has_one_state_through_any_commits_and_rollbacks() {
    const OWN: &str = "idempotency-key:kafka:7";
    const STATES: [&str; 2] = ["idempotency-key:kafka:7/a", "idempotency-key:kafka:7/b"];
    for steps in 0..5_u32.pow(6) {
        let mut tags = Tags::restore([(COLOR, tag("idempotency-key:kafka:70/a"), n(0))], []);
        // The state after each entry.
        let (mut log, mut commit) = (vec![None], 0);
        for at in 0..6 {
            let lsn = Lsn(log.len() as u64);
            match steps / 5_u32.pow(at) % 5 {
                which @ (0 | 1) => {
                    let state = tag(STATES[which as usize]);
                    tags.set_last(lsn, COLOR, &tag(OWN), Some(n(at))).unwrap();
                    tags.set_last(lsn, COLOR, &state, Some(n(at))).unwrap();
                    log.push(Some((state, n(at))));
                }
                2 => {
                    tags.begin_trim(lsn, COLOR, &tag(OWN), Some(n(at))).unwrap();
                    log.push(None);
                }
                _ if commit + 1 == log.len() => {}
                3 => {
                    commit += 1;
                    tags.commit(Lsn(commit as u64));
                }
                _ => {
                    log.pop();
                    tags.truncate(Lsn(log.len() as u64 - 1));
                }
            }
            let has_state = log[log.len() - 1].is_some();
            assert_eq!(tags.producer_state(COLOR, &tag(OWN)), log[commit], "{steps}");
            assert_eq!(tags.occupied_slots(), if has_state { 3 } else { 1 }, "{steps}");
            assert_eq!(tags.is_new(COLOR, &tag(STATES[0])).unwrap(), !has_state, "{steps}");
        }
    }
}

#[test]
fn tags_without_records_are_listed() {
    let numbered = (0..5000).map(|at| (COLOR, Tag::new(format!("{at:04}")).unwrap(), n(at)));
    let tags = Tags::restore(numbered, []);
    assert_eq!(tags.spent(COLOR, n(1), |_| true).unwrap(), [tag("0000"), tag("0001")]);
    assert_eq!((tags.spent(COLOR, n(4999), |_| true).unwrap().len(), tags.occupied_slots()), (MAX_LISTED_TAGS, 5000));
    assert_eq!(tags.spent(Color(8), n(9), |_| true).unwrap(), []);
}

#[test]
fn only_the_first_of_two_appends_with_the_same_condition_succeeds() {
    let mut tags = Tags::default();
    let mut number = |lsn, at, marks| tags.number(Lsn(lsn), COLOR, n(at), &marks, GuardCheck::After(None)).unwrap();
    assert_eq!(number(1, 0, marks(&["a", "b"], if_last("a", None))), Outcome::Passed);
    assert_eq!(number(2, 2, marks(&["a"], if_last("a", None))), Outcome::Void(Some(n(0))));
    assert_eq!(number(2, 3, marks(&["a"], if_last("a", Some(n(0))))), Outcome::Passed);
    assert_eq!(
        number(3, 4, marks(&["a"], if_last("b", Some(n(1))))),
        Outcome::Passed,
        "a void append does not change its tags"
    );
    assert_eq!(number(4, 5, marks(&[], if_last("c", Some(n(1))))), Outcome::Void(None));
    assert_eq!((tags.last(COLOR, &tag("a")).unwrap(), tags.last(COLOR, &tag("b")).unwrap()), (Some(n(4)), Some(n(1))));
    let condition = if_last("a", None).map(Guard::One);
    assert!(tags.conditions_of(Lsn(2)).any(|(at, it)| (at, Some(it)) == ((COLOR, n(2)), condition.as_ref())));
    assert_eq!(tags.last(Color(8), &tag("a")).unwrap(), None, "each color has its own tags");
    let void = |counter| ((COLOR, n(counter)), Hidden::Void);
    assert_eq!(
        (tags.commit(Lsn(2)), tags.commit(Lsn(3)), tags.commit(Lsn(4))),
        (BTreeMap::from([void(2)]), BTreeMap::new(), BTreeMap::from([void(5)]))
    );
}

#[test]
fn a_tail_condition_compares_the_next_number() {
    let mut tags = Tags::default();
    let mut number = |at, condition| {
        tags.number(Lsn(1), COLOR, n(at), &marks(&[], Some(condition)), GuardCheck::After(None)).unwrap()
    };
    assert_eq!(number(4, Condition::Tail(n(4))), Outcome::Passed);
    assert_eq!(number(5, Condition::Tail(n(4))), Outcome::Void(Some(n(5))));
}

#[test]
fn uncommitted_changes_can_be_undone_and_are_in_no_checkpoint() {
    let mut tags = Tags::default();
    tags.number(Lsn(1), COLOR, n(0), &marks(&["a"], None), GuardCheck::After(None)).unwrap();
    tags.commit(Lsn(1));
    tags.number(Lsn(2), COLOR, n(1), &marks(&["a", "b"], None), GuardCheck::After(None)).unwrap();
    tags.number(Lsn(3), COLOR, n(3), &marks(&["a"], if_last("a", None)), GuardCheck::After(None)).unwrap();
    tags.number(Lsn(3), COLOR, n(4), &marks(&["a"], None), GuardCheck::After(None)).unwrap();
    assert_eq!(tags.lasts(), [(COLOR, tag("a"), n(0))]);
    tags.commit(Lsn(2));
    assert_eq!(tags.lasts(), [(COLOR, tag("a"), n(1)), (COLOR, tag("b"), n(2))]);
    tags.truncate(Lsn(2));
    assert_eq!((tags.last(COLOR, &tag("a")).unwrap(), tags.occupied_slots()), (Some(n(1)), 2));
    assert!(tags.commit(Lsn(3)).is_empty(), "the truncated entry has no void appends");
    let restored = Tags::restore(tags.lasts(), []);
    assert_eq!((restored.last(COLOR, &tag("b")).unwrap(), restored.occupied_slots()), (Some(n(2)), 2));
}

#[test]
fn a_new_tag_needs_a_free_slot() {
    let mut tags = Tags::restore([(COLOR, tag("a"), n(0))], []);
    assert_eq!(tags.max_slots(), limits::MAX_TAG_TAILS);
    tags.budget.has_journal = true;
    assert!(tags.max_slots() / 4 * 3 > 10_000_000, "the share of one principal");
    tags.budget.memory = TAG_SLOT_BYTES;
    assert!(
        tags.has_slots_for(COLOR, &marks(&["a"], None)).unwrap()
            && tags.has_slots_for(COLOR, &marks(&[], None)).unwrap()
    );
    assert!(!tags.has_slots_for(COLOR, &marks(&["a", "b"], None)).unwrap());
    tags.number(Lsn(1), COLOR, n(1), &marks(&["b"], None), GuardCheck::After(None)).unwrap();
    assert_eq!(tags.last(COLOR, &tag("b")).unwrap(), Some(n(1)), "another member has admitted it");
}

#[test]
fn forgetting_a_tag_with_its_records_frees_a_slot() {
    let mut tags = Tags::restore([(COLOR, tag("a"), n(0)), (COLOR, tag("b"), n(1))], []);
    tags.budget.memory = 2 * TAG_SLOT_BYTES;
    assert!(!tags.has_slots_for(COLOR, &marks(&["c"], None)).unwrap());
    tags.begin_trim(Lsn(1), COLOR, &tag("a"), Some(n(1))).unwrap();
    assert!(tags.trim(COLOR, None, &tag("a"), n(1)));
    tags.commit(Lsn(1));
    assert!(tags.has_slots_for(COLOR, &marks(&["c"], None)).unwrap());
    assert!(
        tags.has_slots_for(COLOR, &marks(&["c", "c", "b"], None)).unwrap(),
        "a tag of several records takes one slot"
    );
}

#[test]
fn wide_colors_have_no_last_numbers() {
    let wide = Color::new(Position(1), true, 7).unwrap();
    let mut tags = Tags::default();
    tags.number(Lsn(1), wide, n(0), &marks(&["a"], None), GuardCheck::After(None)).unwrap();
    assert_eq!((tags.last(wide, &tag("a")).unwrap(), tags.lasts()), (None, vec![]));
}

#[test]
fn a_run_is_split_at_void_and_pending_appends() {
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(2) };
    let token = Token { shard: ShardId(0), session, seq: 1 };
    let run = Assign { token, tokens: 5, records: 2, color: COLOR, first: n(10) };
    let void = Some(Hidden::Void);
    let pending = Some(Hidden::Pending(token));
    let at = |counter| (COLOR, n(counter));
    let hidden_appends =
        BTreeMap::from([(at(12), Hidden::Void), (at(14), Hidden::Void), (at(16), Hidden::Pending(token))]);
    assert_eq!(
        parts(&run, &hidden_appends),
        [(n(10), 2, None), (n(12), 4, void), (n(16), 2, pending), (n(18), 2, None)]
    );
    let other = Assign { color: Color(8), ..run };
    assert_eq!(parts(&other, &hidden_appends), [(n(10), 10, None)], "another color may have the same numbers");
    assert_eq!(parts(&run, &BTreeMap::new()), [(n(10), 10, None)]);
}

#[test]
fn an_expired_key_holds_no_record_and_removes_none_by_itself() {
    let mut tags = Tags::default();
    tags.raise_trim(COLOR, &tag("a"), n(5));
    tags.raise_trim(COLOR, &tag(KEY_PREFIX), n(3));
    let is_removed = |number, names: &[&'static str]| {
        let record = Record::with_tags("", names.iter().map(|name| tag(name)).collect()).unwrap();
        tags.is_removed(COLOR, n(number), &record)
    };
    assert!(is_removed(3, &["a", "idempotency-key:1", "idempotency-key:=digest"]));
    assert!(!is_removed(4, &["a", "idempotency-key:1"]));
    assert!(!is_removed(3, &["idempotency-key:1"]) && !is_removed(3, &["a", "b", "idempotency-key:1"]));
    assert!(!is_removed(3, &["a", "idempotency-key:kafka:1"]));
}

#[test]
fn a_record_is_removed_when_its_last_tag_is_trimmed() {
    let mut tags = Tags::default();
    tags.number(Lsn(1), COLOR, n(0), &marks(&["a", "b"], None), GuardCheck::After(None)).unwrap();
    tags.commit(Lsn(1));
    let record = |names: &[&'static str]| Record::with_tags("", names.iter().map(|name| tag(name)).collect()).unwrap();
    assert_eq!(tags.may_lack_upto(COLOR), None);
    assert!(tags.trim(COLOR, None, &tag("a"), n(5)));
    assert!(!tags.trim(COLOR, None, &tag("a"), n(4)) && !tags.trim(COLOR, None, &tag("never used"), n(9)));
    assert_eq!(tags.may_lack_upto(COLOR), Some(n(5)));
    assert_eq!(tags.trim_point(COLOR, &tag("a")), Some(n(5)));
    let is_removed = |number, names: &[&'static str]| tags.is_removed(COLOR, number, &record(names));
    assert!(
        is_removed(n(5), &["a"])
            && !is_removed(n(6), &["a"])
            && !is_removed(n(5), &["a", "b"])
            && !is_removed(n(5), &[])
    );
    assert_eq!(tags.trim_points(), [(COLOR, tag("a"), n(5))]);
    let restored = Tags::restore([], tags.trim_points());
    assert!(restored.is_removed(COLOR, n(5), &record(&["a"])));
}

#[test]
fn a_forgotten_tag_behaves_like_an_unused_one() {
    let mut tags = Tags::default();
    tags.number(Lsn(1), COLOR, n(0), &marks(&["a", "b"], None), GuardCheck::After(None)).unwrap();
    tags.commit(Lsn(1));
    tags.begin_trim(Lsn(2), COLOR, &tag("a"), Some(n(0))).unwrap();
    assert_eq!(
        tags.number(Lsn(3), COLOR, n(2), &marks(&["a"], if_last("a", None)), GuardCheck::After(None)).unwrap(),
        Outcome::Passed
    );
    assert_eq!(tags.lasts(), [(COLOR, tag("a"), n(0)), (COLOR, tag("b"), n(1))], "the entry may be truncated");
    tags.truncate(Lsn(1));
    assert_eq!((tags.last(COLOR, &tag("a")).unwrap(), tags.occupied_slots()), (Some(n(0)), 2));

    tags.begin_trim(Lsn(2), COLOR, &tag("a"), Some(n(0))).unwrap();
    assert!(tags.trim(COLOR, None, &tag("a"), n(0)), "its records are hidden until they are discarded");
    tags.commit(Lsn(2));
    assert!(!tags.trim(COLOR, None, &tag("c"), n(0)), "a tag without records occupies no slot");
    assert_eq!((tags.lasts(), tags.committed.trim_count), (vec![(COLOR, tag("b"), n(1))], 1));
    tags.on_color_trimmed(COLOR, n(0));
    assert_eq!((tags.trim_points(), tags.committed.trim_count, tags.may_lack_upto(COLOR)), (vec![], 0, None));

    // A request based on an older last number forgets nothing.
    tags.number(Lsn(3), COLOR, n(7), &marks(&["b"], None), GuardCheck::After(None)).unwrap();
    tags.begin_trim(Lsn(4), COLOR, &tag("b"), Some(n(1))).unwrap();
    assert_eq!(tags.last(COLOR, &tag("b")).unwrap(), Some(n(7)));
}
