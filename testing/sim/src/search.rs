//! Searches all modes for a given processor time, and measures that search with the reverted fixes.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use flexlog_sim::{Bug, Config, Invariant, MARKS, Report, Scenario, Violation, run, tenants};
use rustix::time::{ClockId, clock_gettime};

/// The rights and limits of tenants are simulated with each seed that is a multiple of this.
const TENANTS_EVERY: u64 = 8;
const SHOWN_PER_SYMPTOM: usize = 4;

/// Configurations that take turns, with the flags that repeat them.
struct Mode {
    configs: Vec<(String, Config)>,
    /// Its share of all events.
    percent: u64,
    runs: usize,
    events: u64,
}

/// An endless series of runs. The same first seed gives the same series.
struct Search {
    modes: Vec<Mode>,
    seed: u64,
    started: Duration,
}

struct Run {
    seed: u64,
    config: Config,
    flags: String,
    report: Report,
}

fn processor_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl Search {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let plain = Config { bug, ..Config::default() };
        let flag = |flags: &str, config| vec![(flags.to_owned(), config)];
        let play = |it: &'static Scenario| (format!("--scenario {}", it.name), Config { scenario: Some(it), ..plain });
        let size = |members| (format!("--one --members {members}"), Config { tree: false, members, ..plain });
        let mut modes = vec![
            (46, flag("", plain)),
            (4, flag("--transfers", Config { transfers: true, ..plain })),
            (3, flag("--transfers --many-files", Config { transfers: true, many_files: true, ..plain })),
            (4, flag("--small-areas", Config { small_areas: true, ..plain })),
            (10, flag("--many-files", Config { many_files: true, ..plain })),
            (9, [2, 1, 2, 2, 5, 2].map(size).to_vec()),
            (8, flag("--nodes", Config { nodes: true, ..plain })),
            (12, Scenario::drawn().iter().map(play).collect()),
        ];
        // A script may have been written for a reverted fix, and then says nothing about the search.
        if bug.is_none() {
            modes.push((4, Scenario::all().into_iter().map(play).collect()));
        }
        let modes = modes.into_iter().map(|(percent, configs)| Mode { configs, percent, runs: 0, events: 0 });
        Self { modes: modes.collect(), seed, started: processor_time() }
    }

    fn seconds(&self) -> f64 {
        (processor_time() - self.started).as_secs_f64()
    }

    /// Runs the next seed in the mode that is furthest behind its share, unless `seconds` are used up.
    fn next_within(&mut self, seconds: u32) -> Option<Run> {
        if self.seconds() >= f64::from(seconds) {
            return None;
        }
        let mode = self.modes.iter_mut().min_by_key(|mode| mode.events / mode.percent)?;
        let (flags, config) = &mode.configs[mode.runs % mode.configs.len()];
        let seed = self.seed;
        let report = run(seed, *config);
        mode.runs += 1;
        mode.events += report.events;
        self.seed = seed.wrapping_add(1);
        Some(Run { seed, config: *config, flags: format!("--seeds 1 --from {seed} {flags}"), report })
    }
}

/// The start of a violation's text without its numbers, which similar failures share.
fn symptom(violation: &Violation) -> String {
    let words = violation.what.split(' ').filter(|word| !word.contains(|it: char| it.is_ascii_digit()));
    format!("{}: {}", violation.invariant, words.take(6).collect::<Vec<_>>().join(" "))
}

/// Searches for `seconds`, and returns the number of failures. Unreached marks count as such if `needs_marks`.
pub(crate) fn all_modes(seed: u64, seconds: u32, needs_marks: bool, out: &mut impl Write) -> io::Result<u64> {
    let mut search = Search::new(seed, None);
    let mut failures: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut marks: BTreeMap<&str, u64> = MARKS.iter().map(|mark| (*mark, 0)).collect();
    let mut appends = 0;
    while let Some(Run { seed, flags, report, .. }) = search.next_within(seconds) {
        appends += report.acknowledged;
        for mark in report.marks {
            *marks.entry(mark).or_default() += 1;
        }
        let mut found = Vec::from_iter(report.violation.map(|violation| (violation, flags)));
        if seed.is_multiple_of(TENANTS_EVERY)
            && let Err(violation) = tenants::run(seed, None)
        {
            found.push((violation, format!("--seeds 1 --from {seed}")));
        }
        for (violation, flags) in found {
            let similar = failures.entry(symptom(&violation)).or_default();
            if similar.len() < SHOWN_PER_SYMPTOM {
                writeln!(out, "after {:.1} s, {flags}: {:.400}", search.seconds(), violation.to_string())?;
            }
            similar.push(flags);
        }
    }

    let mut rarest = Vec::from_iter(marks.iter().filter(|(_, runs)| **runs < 3).map(|(mark, runs)| (*runs, mark)));
    rarest.sort_unstable();
    for (runs, mark) in rarest {
        writeln!(out, "rare mark, {}: {mark}", ["not reached", "in one run", "in two runs"][runs as usize])?;
    }
    for (symptom, runs) in &failures {
        writeln!(out, "{} times {symptom}", runs.len())?;
        for flags in runs.iter().take(SHOWN_PER_SYMPTOM) {
            writeln!(out, "    {flags}")?;
        }
    }
    let failed: usize = failures.values().map(Vec::len).sum();
    let unreached = marks.values().filter(|runs| **runs == 0).count();
    let events: u64 = search.modes.iter().map(|mode| mode.events).sum();
    writeln!(
        out,
        "{} seeds from {seed}, {failed} failed; {events} events, {appends} appends acknowledged; {} of {} marks \
         reached; {:.0} processor seconds",
        search.seed.wrapping_sub(seed),
        marks.len() - unreached,
        marks.len(),
        search.seconds()
    )?;
    Ok((failed + if needs_marks { unreached } else { 0 }) as u64)
}

/// Whether a bug can break an invariant. It also changes the course of a run, which may then fail for another reason.
fn is_symptom(bug: Bug, invariant: Invariant) -> bool {
    match bug {
        Bug::RestagedCopyFreedFirst => invariant == Invariant::Recovery,
        Bug::CloneGetsVoidOutcome => invariant == Invariant::ClientTellsTheTruth,
        Bug::EarlierEntriesAcknowledged => invariant == Invariant::SettledBeforeShown,
        Bug::LearnerRevivesColor | Bug::LateDropRevivesColor => invariant == Invariant::ForgottenStaysGone,
        Bug::RemovalUncoversDamage | Bug::UnconfirmedMemberReportsLoss => invariant == Invariant::StaysReadable,
        _ => true,
    }
}

/// Searches for each bug for up to `seconds`, and returns the number of those that were not found.
pub(crate) fn time_bugs(bugs: &[Bug], seed: u64, seconds: u32, out: &mut impl Write) -> io::Result<u64> {
    let mut missed = 0;
    for bug in bugs {
        let mut search = Search::new(seed, Some(*bug));
        let found = std::iter::from_fn(|| search.next_within(seconds)).find_map(|it| {
            let violation = it.report.violation.filter(|violation| is_symptom(*bug, violation.invariant))?;
            let is_its_own = run(it.seed, Config { bug: None, ..it.config }).violation.is_none();
            is_its_own.then(|| format!("{}: {}", it.flags, symptom(&violation)))
        });
        missed += u64::from(found.is_none());
        writeln!(
            out,
            "{:30} {:5.1} s  {}",
            format!("{bug:?}"),
            search.seconds(),
            found.as_deref().unwrap_or("not found")
        )?;
    }
    Ok(missed)
}
