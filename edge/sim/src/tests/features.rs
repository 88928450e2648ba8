//! Directed tests of listings, alarms, imports and deployments, and of the formats of records.

use std::time::Duration;

use flexlog_edge::admin::{self, AdminCall, Entry};
use flexlog_edge::callers::Callers;
use flexlog_edge::edge::End;
use flexlog_edge::limits::ALARM_ATTEMPTS;
use flexlog_edge::listing::{self, Listing, Scan};
use flexlog_edge::primary::Read;
use flexlog_edge::record::{FORMAT, FORMAT_2, FORMAT_3, Number};
use flexlog_edge::system::{Code, SystemCall, deployments, staged};
use flexlog_edge::{Input, Reply, Value};

use crate::function::{Program, Workload};
use crate::log::{Operation, Response};
use crate::requests::{RequestContent, named_callers};
use crate::scenario::Scenario;
use crate::world::World;
use crate::{Checked, Planted, run_scenario};

/// A world whose limits are too high to be reached.
fn world_with_high_limits() -> World {
    let mut world = World::new(0, false);
    let setup = &mut world.setup;
    setup.primary.calls = 1000;
    setup.primary.call_bytes = 1 << 20;
    setup.primary.commit_bytes = 1 << 20;
    setup.primary.push_bytes = 1 << 20;
    setup.primary.domain_bytes = 1 << 20;
    setup.primary.checkpoint_bytes = 1 << 30;
    setup.lost_pushes = 0;
    setup.workload = Workload { keys: 4, writers: 100, ..Workload::default() };
    world.edges.iter_mut().for_each(|site| site.edge.resize_cache(1 << 20));
    world
}

/// Runs a scenario without faults or tight limits. Returns how often `event` happened.
fn run_without_faults(event: &str, scenario: Scenario) -> u64 {
    let report = run_scenario(world_with_high_limits(), scenario, None);
    assert_eq!(report.violation, None);
    report.counts.get(event).copied().unwrap_or(0)
}

impl World {
    fn end_of(&mut self, call: usize) -> Checked<End> {
        self.wait(5000, |world| world.calls[call].end.is_some())?;
        // Lets pushes arrive.
        self.wait(200, |_| false)?;
        Ok(self.calls[call].end.clone().ok_or("the call has not ended")?.1)
    }

    fn run_function(&mut self, program: Program) -> Checked<End> {
        let call = self.call_function(0, RequestContent::new(None), program);
        self.end_of(call)
    }

    fn run_system(&mut self, input: Input) -> Checked<Reply> {
        let call = self.call_system(1, input, None);
        match self.end_of(call)? {
            End::Valid(reply) | End::Ran(reply) => Ok(reply),
            other => Err(format!("a system call ended with {other:?}")),
        }
    }

    fn record_formats(&mut self) -> Vec<u8> {
        let Response::Read(Read::Records(records)) = self.log.apply("home", &Operation::Read(Number(0)), usize::MAX)
        else {
            panic!("the log is trimmed")
        };
        records.iter().map(|(_, bytes)| bytes[0]).collect()
    }
}

#[test]
fn a_listed_range_stays_valid_at_its_edge_while_keys_come_and_go() {
    run_without_faults("", |world| {
        let list = |world: &mut World| world.run_function(Program::listing(Listing::new("a", 10)));
        world.run_system(SystemCall::Put("a".into(), Some(b"1"[..].into())).input())?;
        assert!(matches!(list(world)?, End::Ran(_)));
        let mut replies = Vec::new();
        for (key, value) in [("b", Some(b"2")), ("ab", Some(b"3")), ("a", None)] {
            world.run_system(SystemCall::Put(key.into(), value.map(|value| value[..].into())).input())?;
            replies.push(list(world)?);
        }
        assert!(replies.iter().all(|end| matches!(end, End::Valid(_))), "{replies:?}");
        Ok(())
    });
}

/// While the intent is open, one key of its range expires and another is added.
#[test]
fn an_intent_is_finished_on_its_own_page_after_a_checkpoint() {
    run_without_faults("", |world| {
        let restart = |world: &mut World| {
            (0..world.primaries.len()).for_each(|at| world.kill(at));
            world.start(0)?;
            world.wait(1500, |_| false)
        };
        world.setup.primary.checkpoint_bytes = 0;
        world.setup.primary.intent_timeout = Duration::from_secs(10);
        restart(world)?;
        world.run_function(Program::putting_a_for(Duration::from_secs(2)))?;
        world.run_function(Program::listing(Listing::new("a", 10)))?;
        let call = world.call_function(0, RequestContent::new(None), Program::listing_and_declaring());
        assert!(world.wait(1000, |world| !world.checker.has_no_intents())?);
        world.restart_edge(0);
        let before = world.checker.data().get("a");
        world.run_system(SystemCall::Put("ab".into(), Some(Value::default())).input())?;
        assert!(world.wait(3000, |world| world.checker.has_no_timers())?);
        let checkpoints = world.counts.get("checkpoints").copied().unwrap_or(0);
        assert!(world.wait(5000, |world| world.counts.get("checkpoints") > Some(&(checkpoints + 1)))?);
        assert!(world.calls[call].primary_runs.is_empty());
        restart(world)?;
        assert!(world.wait(20_000, |world| world.checker.has_no_intents())?);
        let mut reads = world.calls[call].primary_runs[0].reads.iter();
        let page = reads.find_map(|(key, page)| Scan::from_key(key).and(page.value.as_deref()));
        assert_eq!(page.and_then(listing::decode_page), Some(vec![("a".into(), before)]));
        (1..world.primaries.len()).try_for_each(|at| world.start(at))
    });
}

/// An expired key stays absent at a successor whose clock is behind.
#[test]
fn unlogged_expiry() {
    let scenario: Scenario = |world| {
        let get = || SystemCall::Get("a".into()).input();
        world.run_function(Program::putting_a_for(Duration::from_secs(2)))?;
        let expiry = world.checker.data().expiry("a").ok_or("the key does not expire")?.as_millis() as u64;
        // The call arrives after the expiry, and before the beat at which the leader would delete the key.
        world.wait(expiry - world.now - 1, |_| false)?;
        let call = world.call_system(1, get(), None);
        assert!(world.wait(1000, |world| world.calls[call].end.is_some())?);
        assert!(matches!(world.calls[call].end, Some((_, End::Ran(Reply { status: 404, .. })))));
        (0..world.primaries.len()).for_each(|at| world.kill(at));
        assert!(world.checker.data().get("a").value.is_some(), "it is deleted already, so this test shows nothing");
        world.start(0)?;
        world.set_clock_lag(0, 3_600_000);
        world.wait(1500, |_| false)?;
        let expected = if world.injector.has(Planted::UnloggedExpiry) { 200 } else { 404 };
        assert_eq!(world.run_system(get())?.status, expected);
        world.set_clock_lag(0, 0);
        (1..world.primaries.len()).try_for_each(|at| world.start(at))
    };
    assert_eq!(run_scenario(world_with_high_limits(), scenario, None).violation, None);
    let violation = run_scenario(world_with_high_limits(), scenario, Some(Planted::UnloggedExpiry)).violation;
    assert!(violation.as_ref().is_some_and(|violation| violation.starts_with("N1:")), "{violation:?}");
}

#[test]
fn an_alarm_that_always_fails_is_reported_once_and_kept() {
    let reports = run_without_faults("alarms failed", |world| {
        world.run_function(Program::setting_an_alarm("x", u8::MAX))?;
        assert!(!world.wait(60_000, |world| world.checker.has_no_timers())?, "the retry delays must double");
        assert!(world.wait(10_000, |world| world.checker.has_no_timers())?);
        let entries: Vec<_> = admin::entries(world.checker.data()).collect();
        let [Entry::Alarm { failures: ALARM_ATTEMPTS, error: Some(error), .. }] = &entries[..] else {
            panic!("{entries:?}")
        };
        assert!(error.contains("panicked"), "{error}");
        Ok(())
    });
    assert_eq!(reports, 1);
}

/// A retry gives a failed alarm all its attempts again, also at the next leader. A second retry finds it pending.
#[test]
fn stale_alarm_retry() {
    let scenario: Scenario = |world| {
        let retry = || AdminCall::RetryAlarms(vec!["x".to_owned(), "absent".to_owned()]).input();
        let has_failed = |world: &World| world.checker.data().failed_alarms() == 1;
        world.run_function(Program::setting_an_alarm("x", u8::MAX))?;
        assert!(world.wait(80_000, has_failed)?);
        assert_eq!(*world.run_system(retry())?.body, [1]);
        let leader = world.checker.leader;
        world.kill(leader);
        world.start(leader)?;
        assert!(!world.wait(10_000, has_failed)?);
        assert_eq!(*world.run_system(retry())?.body, [0]);
        assert!(world.wait(80_000, has_failed)?);
        Ok(())
    };
    assert_eq!(run_without_faults("alarms failed", scenario), 2);
    let violation = run_scenario(world_with_high_limits(), scenario, Some(Planted::StaleAlarmRetry)).violation;
    assert!(violation.as_ref().is_some_and(|violation| violation.starts_with("N9:")), "{violation:?}");
}

#[test]
fn only_records_with_new_features_have_a_newer_format() {
    run_without_faults("", |world| {
        let keyed = world.call_function(0, RequestContent::new(Some(0)), Program::declaring_a_write());
        world.end_of(keyed)?;
        world.run_function(Program::declaring_a_write())?;
        assert!(world.record_formats().iter().all(|format| *format == FORMAT));
        world.run_function(Program::setting_an_alarm("x", 0))?;
        assert!(world.record_formats().contains(&FORMAT_2));
        assert!(!world.record_formats().contains(&FORMAT_3));
        let mut module = vec![0; 8];
        named_callers().append_to(&mut module);
        for step in SystemCall::deployment(&module, 1) {
            world.run_system(step.input())?;
        }
        assert!(world.record_formats().contains(&FORMAT_3));
        Ok(())
    });
}

#[test]
fn the_calls_of_an_earlier_command_never_drop_named_callers() {
    run_without_faults("", |world| {
        let plain = vec![0; 8];
        let mut named = plain.clone();
        named_callers().append_to(&mut named);
        for step in [SystemCall::deployment(&plain, 1), SystemCall::deployment(&named, 1)].concat() {
            assert_eq!(world.run_system(step.input())?.status, 200);
        }
        let earlier = Code::of(&plain, 1);
        assert_eq!(world.run_system(SystemCall::Deploy(earlier).input())?.status, 409);
        assert_eq!(world.run_system(AdminCall::BeginImport(1).input())?.status, 409);
        assert_eq!(Callers::in_data(world.checker.data()), named_callers());
        assert_eq!(world.run_system(SystemCall::Deploy(Code::of(&named, 2)).input())?.status, 200);
        assert_eq!(world.run_system(AdminCall::DeployDroppingCallers(earlier).input())?.status, 200);
        assert!(Callers::in_data(world.checker.data()).is_empty());
        Ok(())
    });
}

#[test]
fn the_last_four_modules_can_be_deployed_again() {
    run_without_faults("", |world| {
        let codes = [1, 2, 3, 4, 5].map(|byte| Code::of(&[byte], 1));
        for (byte, code) in (1..).zip(codes) {
            let steps = SystemCall::deployment(&[byte], 1);
            world.run_system(steps[0].input())?;
            assert_eq!(staged(world.checker.data()).map(|staged| staged.hash), Some(code.hash));
            world.run_system(steps[1].input())?;
            assert_eq!(staged(world.checker.data()), None);
        }
        assert_eq!(world.run_system(SystemCall::Deploy(codes[0]).input())?.status, 409);
        assert_eq!(world.run_system(SystemCall::Deploy(codes[1]).input())?.status, 200);
        let history: Vec<_> = deployments(world.checker.data()).iter().map(|deployment| deployment.code).collect();
        assert_eq!(history, [1, 4, 3, 2].map(|nth| codes[nth]));
        Ok(())
    });
}

#[test]
fn nothing_runs_until_an_import_is_finished() {
    let alarm_runs = run_without_faults("alarm runs", |world| {
        let code = Code::in_data(world.checker.data());
        let payload = Value::from(&[0][..]);
        let entries = vec![
            Entry::Value { key: "f".into(), value: payload.clone(), expires: Some(Duration::from_secs(4)) },
            Entry::Alarm {
                name: "x".into(),
                function: "f".into(),
                time: Duration::ZERO,
                payload,
                failures: 0,
                error: None,
            },
        ];
        let status = |world: &mut World, call: AdminCall| world.run_system(call.input()).map(|reply| reply.status);
        assert_eq!(status(world, AdminCall::BeginImport(1))?, 200);
        assert_eq!(status(world, AdminCall::Import(2, entries.clone()))?, 409);
        assert_eq!(status(world, AdminCall::Import(1, entries.clone()))?, 200);
        assert!(matches!(world.run_function(Program::default())?, End::Ran(Reply { status: 503, .. })));
        assert_eq!(admin::entries(world.checker.data()).collect::<Vec<_>>(), entries);
        assert_eq!(world.counts.get("alarm runs"), None);
        assert_eq!(status(world, AdminCall::FinishImport(1, code))?, 200);
        assert_eq!(*world.run_system(AdminCall::BeginImport(1).input())?.body, *b"done");
        assert_eq!(status(world, AdminCall::BeginImport(2))?, 409);
        Ok(())
    });
    assert_ne!(alarm_runs, 0);
}
