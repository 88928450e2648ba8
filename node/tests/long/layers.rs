//! The API for state layers, through the real program: random calls against a plain model of a color with tags, with
//! `kill -9` in between; and many clients that compete for the same next step.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use flexlog_client::{AppendError, Client, Condition, Event, Log, NextOutcome, PrevOutcome, ReadOutcome};
use flexlog_client::{Record, SeqNum, Tag};
use flexlog_testkit::{On, Server, folder};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

const COLORS: usize = 2;
const TAGS: usize = 3;

/// One step. Numbers are picked among those that were given, from the last one back.
#[derive(Clone, Debug)]
enum Step {
    Append {
        color: usize,
        tags: Vec<usize>,
        condition: If,
    },
    /// One record in each color; `wrong`: with more bytes than the second color's may have, so that neither counts.
    Together {
        tags: [Vec<usize>; COLORS],
        wrong: bool,
    },
    Trim {
        color: usize,
        back: usize,
    },
    TrimTag {
        color: usize,
        tag: usize,
        back: usize,
    },
    Look {
        color: usize,
        tag: Option<usize>,
        back: usize,
    },
    Crash,
}

#[derive(Clone, Copy, Debug)]
enum If {
    Always,
    /// The tag's last number is what it is, or is not.
    Tag {
        tag: usize,
        right: bool,
    },
    Tail {
        right: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let tags = || proptest::sample::subsequence((0..TAGS).collect::<Vec<_>>(), 0..=TAGS);
    let condition = prop_oneof![
        2 => Just(If::Always),
        2 => (0..TAGS, any::<bool>()).prop_map(|(tag, right)| If::Tag { tag, right }),
        1 => any::<bool>().prop_map(|right| If::Tail { right }),
    ];
    prop_oneof![
        12 => (0..COLORS, tags(), condition).prop_map(|(color, tags, condition)| Step::Append { color, tags, condition }),
        4 => ([tags(), tags()], proptest::bool::weighted(0.3)).prop_map(|(tags, wrong)| Step::Together { tags, wrong }),
        1 => (0..COLORS, 0..8_usize).prop_map(|(color, back)| Step::Trim { color, back }),
        2 => (0..COLORS, 0..TAGS, 0..8_usize).prop_map(|(color, tag, back)| Step::TrimTag { color, tag, back }),
        6 => (0..COLORS, proptest::option::of(0..TAGS), 0..20_usize)
            .prop_map(|(color, tag, back)| Step::Look { color, tag, back }),
        1 => Just(Step::Crash),
    ]
}

/// A color as it should be.
#[derive(Default)]
struct Model {
    /// With their payloads and tags.
    records: BTreeMap<SeqNum, (String, Vec<usize>)>,
    /// The last number of each tag that counts; trims do not change it.
    lasts: BTreeMap<usize, SeqNum>,
    trim: Option<SeqNum>,
    tag_trims: BTreeMap<usize, SeqNum>,
}

impl Model {
    fn put(&mut self, number: SeqNum, payload: &str, tags: &[usize]) {
        tags.iter().for_each(|tag| _ = self.lasts.insert(*tag, number));
        let before = self.records.insert(number, (payload.to_owned(), tags.to_vec()));
        assert!(before.is_none() && self.records.keys().next_back() == Some(&number), "{number} is not the next one");
    }

    /// What readers get, of one tag or of all.
    fn visible(&self, tag: Option<usize>) -> Vec<(SeqNum, String)> {
        let stays = |number: &SeqNum, tag: &usize| self.tag_trims.get(tag).is_none_or(|point| number > point);
        let is_there = |number: &SeqNum, tags: &[usize]| match tag {
            Some(tag) => tags.contains(&tag) && stays(number, &tag),
            None => tags.is_empty() || tags.iter().any(|tag| stays(number, tag)),
        };
        let all = self.records.iter().filter(|(number, _)| Some(**number) > self.trim);
        all.filter(|(number, (_, tags))| is_there(number, tags)).map(|(n, (text, _))| (*n, text.clone())).collect()
    }

    fn back(&self, back: usize) -> Option<SeqNum> {
        self.records.keys().rev().nth(back).copied()
    }
}

fn tag(tag: usize) -> Tag {
    Tag::new(format!("tag {tag}")).unwrap()
}

fn record(payload: &str, tags: &[usize]) -> Record {
    Record::with_tags(payload.to_owned(), tags.iter().map(|it| tag(*it)).collect()).unwrap()
}

fn text(record: &Record) -> String {
    String::from_utf8(record.payload().to_vec()).unwrap()
}

/// All records of a color as a subscription brings them.
async fn all(log: &Log) -> Vec<(SeqNum, String)> {
    let (mut found, tail) = (Vec::new(), log.tail().await.unwrap());
    let mut events = log.subscribe(SeqNum::MIN);
    loop {
        match events.next().await.unwrap().unwrap() {
            Event::Record { number, record } => found.push((number, text(&record))),
            Event::Progress { upto } if upto >= tail => return found,
            Event::Progress { .. } | Event::Trimmed { .. } => {}
        }
    }
}

/// Each record of a sub-stream, one after the other.
async fn each(log: &Log, of: usize) -> Vec<(SeqNum, String)> {
    let (mut found, mut from) = (Vec::new(), SeqNum::MIN);
    loop {
        match log.tag(tag(of)).read_next(from).await.unwrap() {
            NextOutcome::Record { number, record } => {
                found.push((number, text(&record)));
                from = number.above();
            }
            NextOutcome::Trimmed { point } => from = point.above(),
            NextOutcome::NotYet { .. } => return found,
        }
    }
}

async fn take(step: &Step, at: usize, logs: &[Log], models: &mut [Model], client: &Client) {
    match step {
        Step::Append { color, tags, condition } => {
            let (log, model, payload) = (&logs[*color], &mut models[*color], at.to_string());
            let record = record(&payload, tags);
            let (condition, right) = match *condition {
                If::Always => return model.put(log.append_record(record).await.unwrap(), &payload, tags),
                If::Tag { tag: of, right } => {
                    let last = model.lasts.get(&of).copied();
                    let wrong = last.map_or(Some(SeqNum::MIN), |_| None);
                    (Condition::Tag { tag: tag(of), last: if right { last } else { wrong } }, right)
                }
                If::Tail { right } => {
                    let tail = log.tail().await.unwrap();
                    (Condition::Tail(if right { tail } else { tail.above() }), right)
                }
            };
            match log.append_if(record, condition.clone()).await {
                Ok(number) if right => model.put(number, &payload, tags),
                Err(AppendError::ConditionFailed { last, .. }) if !right => {
                    if let Condition::Tag { .. } = condition {
                        let If::Tag { tag: of, .. } = step_condition(step) else { unreachable!() };
                        assert_eq!(last, model.lasts.get(&of).copied());
                    }
                }
                other => panic!("{step:?}: {other:?}"),
            }
        }
        Step::Together { tags, wrong } => {
            let payload = at.to_string();
            let parts = logs.iter().zip(tags).map(|(log, tags)| (log, vec![record(&payload, tags)]));
            let mut parts: Vec<_> = parts.collect();
            if *wrong {
                parts[1].1.clear();
                assert!(client.append_atomic(parts).await.is_err());
                return;
            }
            let numbers = client.append_atomic(parts).await.unwrap();
            for ((model, tags), numbers) in models.iter_mut().zip(tags).zip(numbers) {
                model.put(numbers.start, &payload, tags);
            }
        }
        Step::Trim { color, back } => {
            let Some(upto) = models[*color].back(*back) else { return };
            logs[*color].trim(upto).await.unwrap();
            models[*color].trim = models[*color].trim.max(Some(upto));
        }
        Step::TrimTag { color, tag: of, back } => {
            let Some(upto) = models[*color].back(*back) else { return };
            logs[*color].tag(tag(*of)).trim(upto).await.unwrap();
            let point = models[*color].tag_trims.entry(*of).or_insert(upto);
            *point = upto.max(*point);
        }
        Step::Look { color, tag: of, back } => {
            let (log, model) = (&logs[*color], &models[*color]);
            let Some(number) = model.back(*back) else { return };
            let visible = model.visible(*of);
            let wanted = visible.iter().rev().find(|(n, _)| *n <= number);
            let found = match of {
                Some(of) => log.tag(tag(*of)).read_prev(number).await.unwrap(),
                None => log.read_prev(number).await.unwrap(),
            };
            match found {
                PrevOutcome::Record { number, record } => assert_eq!(wanted, Some(&(number, text(&record)))),
                PrevOutcome::Trimmed { .. } | PrevOutcome::Nothing => assert_eq!(wanted, None),
            }
            let is_there = model.visible(None).iter().any(|(n, _)| *n == number);
            let read = log.read(number).await.unwrap();
            assert_eq!(matches!(read, ReadOutcome::Record(_)), is_there, "{number}: {read:?}");
        }
        Step::Crash => unreachable!("done by the server's owner"),
    }
}

fn step_condition(step: &Step) -> If {
    if let Step::Append { condition, .. } = step { *condition } else { If::Always }
}

#[test]
fn colors_with_tags_are_what_a_plain_model_is() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = RefCell::new(Some(Server::start(folder.path())));
    let address = server.borrow().as_ref().unwrap().address.clone();
    let runtime = runtime();
    let client = runtime.block_on(Client::connect(&address)).unwrap();
    let run = Cell::new(0);
    let config = Config { cases: 24, failure_persistence: None, ..Config::default() };
    let result = TestRunner::new(config).run(&vec(step(), 1..60), |steps| {
        run.set(run.get() + 1);
        let mut models: [Model; COLORS] = Default::default();
        runtime.block_on(async {
            let names = (0..COLORS).map(|color| format!("run {} color {color}", run.get()));
            let mut logs = Vec::new();
            for name in names {
                logs.push(client.color(&name).await.unwrap());
            }
            for (at, step) in steps.iter().enumerate() {
                if let Step::Crash = step {
                    server.take().unwrap().kill();
                    server.replace(Some(Server::start_at(folder.path(), &address, &[])));
                } else {
                    take(step, at, &logs, &mut models, &client).await;
                }
            }
            for (log, model) in logs.iter().zip(&models) {
                assert_eq!(all(log).await, model.visible(None), "{}", log.name());
                for of in 0..TAGS {
                    assert_eq!(each(log, of).await, model.visible(Some(of)), "{}, tag {of}", log.name());
                }
            }
        });
        Ok(())
    });
    result.unwrap();
}

/// Each of them wants to be the next one, again and again. A step names the one before it, so those that count make a chain.
#[test]
fn of_64_who_want_the_next_step_one_gets_it() {
    const RIVALS: usize = 64;
    const STEPS: usize = 10_000;
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let left = AtomicUsize::new(flexlog_testkit::rounds(STEPS));
    let mut won: Vec<SeqNum> = std::thread::scope(|scope| {
        let rivals: Vec<_> =
            (0..RIVALS).map(|_| scope.spawn(|| runtime().block_on(rival(&server.address, &left)))).collect();
        rivals.into_iter().flat_map(|rival| rival.join().unwrap()).collect()
    });
    won.sort_unstable();
    let steps = runtime().block_on(async {
        let client = Client::connect(&server.address).await.unwrap();
        all(&client.color("steps").await.unwrap()).await
    });
    let (numbers, before): (Vec<SeqNum>, Vec<String>) = steps.into_iter().unzip();
    assert_eq!(numbers, won, "who was told that it won has a record, and nobody else");
    assert!(numbers.len() >= flexlog_testkit::rounds(STEPS));
    let chain = std::iter::once("first".to_owned()).chain(numbers.iter().map(SeqNum::to_string));
    assert!(chain.take(numbers.len()).eq(before), "each step has one before it and one behind it");
}

/// Tries to take steps until there are enough. Returns what it won.
async fn rival(address: &str, left: &AtomicUsize) -> Vec<SeqNum> {
    let client = Client::connect(address).await.unwrap();
    let steps = client.color("steps").await.unwrap().tag(Tag::new("step").unwrap());
    let (mut won, mut last) = (Vec::new(), None);
    while left.load(Ordering::Relaxed) > 0 {
        let before = last.map_or("first".to_owned(), |number: SeqNum| number.to_string());
        match steps.append_after(last, before).await {
            Ok(number) => {
                won.push(number);
                last = Some(number);
                let _ = left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            }
            Err(AppendError::ConditionFailed { last: met, .. }) => last = met,
            Err(error) => panic!("{error}"),
        }
    }
    client.close().await;
    won
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}
