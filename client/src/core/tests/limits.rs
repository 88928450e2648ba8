//! Extra sessions beside one that waits for a rate limit.

use flexlog_protocol::access::{AccessRefusal, AppendNotice};
use flexlog_protocol::limits::TOKEN_WINDOW;
use rustc_hash::FxHashMap;

use super::super::session_pool::{MAX_SESSIONS, SessionKey};
use super::*;

/// The color of [`Bench::submit`].
const FREE: u64 = 6;

impl Bench {
    /// Submits an append as the shell does, if there is space for it.
    fn offer(&mut self, color: u64, name: &str) -> bool {
        let job = Job { color: Color(color), records: vec![record("r")], condition: None, deadline: NEVER, waiter: 0 };
        let key = self.core.session_with_room(SHARD, job.color, name, 1, &FxHashMap::default());
        let Some(key) = key else { return false };
        self.core.submit_in(key, job, None, 0, None);
        true
    }

    /// Fills a window with appends that the limit of `subject` delays.
    fn saturate(&mut self, color: u64, name: &str, subject: &str) {
        assert!(self.offer(color, name));
        while self.offer(color, name) {}
        self.notify_delay(color, subject);
    }

    fn notify_delay(&mut self, color: u64, subject: &str) {
        let why = AccessRefusal::OverLimit.text(format!("{subject} is over its rate limit: send less"));
        self.core.answer(self.now, HOME, Answer::AppendNotice(AppendNotice { color: Color(color), why }));
    }

    /// Its first session has one append of the color [`FREE`], and is otherwise full of delayed ones.
    fn delayed_by(subject: &str) -> Self {
        let mut bench = Self::with_appends(1);
        bench.saturate(7, "slow/a", subject);
        bench.send();
        bench
    }

    /// Completes the first append, and refills its slot.
    fn complete_first(&mut self) {
        self.say(&[1, 2, 3], 1, false, 1, 1, 0);
        assert!(self.done().len() == 1 && self.offer(7, "slow/a"));
        self.send();
    }
}

#[test]
fn a_color_outside_the_prefix_changes_its_session_once_it_has_nothing_open() {
    let mut bench = Bench::delayed_by("colors 'slow/*'");
    assert!(!bench.offer(FREE, "free"));
    bench.complete_first();
    assert!(!bench.offer(7, "slow/a") && !bench.offer(8, "slow/b"));
    assert!(bench.offer(FREE, "free"));
    bench.session.lsn = Lsn(11);
    bench.open();
    assert_eq!(bench.appends()[0].session, bench.session);
    bench.say(&[1, 2, 3], 1, false, 1, 1, 1);
    assert_eq!(bench.done(), [(0, Ok(number(1)))]);
}

#[test]
fn a_color_outside_the_prefix_avoids_a_window_that_is_full_of_merged_appends() {
    let mut bench = Bench::new();
    assert!(bench.offer(7, "slow/a"));
    bench.notify_delay(7, "colors 'slow/*'");
    let first = SessionKey::first(SHARD);
    let choose = |color: u64, name: &str, merged: u64| {
        bench.core.session_with_room(SHARD, Color(color), name, 1, &FxHashMap::from_iter([(first, merged)]))
    };
    assert_eq!(choose(FREE, "free", TOKEN_WINDOW - 2), Some(first));
    assert!(choose(FREE, "free", TOKEN_WINDOW - 1).is_some_and(|key| key != first));
    assert_eq!(choose(7, "slow/a", TOKEN_WINDOW - 1), None);
}

#[test]
fn a_color_stays_with_an_append_of_unknown_outcome() {
    let mut bench = Bench::delayed_by("colors 'slow/*'");
    bench.pass(30_000_000);
    assert_eq!(bench.done(), [(1, Err(AppendFailure::Deadline))]);
    assert!(bench.offer(7, "slow/a"));
    assert!(!bench.offer(FREE, "free") && bench.offer(9, "other"));
}

#[test]
fn a_principals_limit_opens_no_extra_session() {
    assert!(!Bench::delayed_by("principal 'app'").offer(9, "other"));
}

#[test]
fn appends_wait_in_the_first_session_if_an_extra_one_is_refused() {
    let mut bench = Bench::delayed_by("colors 'slow/*'");
    assert!(bench.offer(9, "other"));
    let [Request::OpenSession { id, .. }] = bench.send()[..] else { panic!("no session is requested") };
    bench.core.answer(bench.now, HOME, Answer::failed(id, Failure::TooManySessions));
    assert!(bench.done().is_empty() && !bench.offer(10, "third"));
    bench.say(&[1, 2, 3], 1, false, 1, 1, 0);
    assert_eq!(bench.appends()[0].appends[0].color(), Color(9));
}

#[test]
fn sessions_are_bounded() {
    let mut bench = Bench::new();
    for color in 1..=MAX_SESSIONS as u64 {
        bench.saturate(color, &format!("{color}/a"), &format!("colors '{color}/*'"));
        bench.session.lsn = Lsn(color);
        bench.open();
        bench.send();
    }
    assert!(!bench.offer(99, "free"));
}
