//! Runs seeds of the simulator until one breaks an invariant.

mod search;

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use flexlog_sim::{Bug, Config, Counts, Report, Scenario, run, shrink};

/// A plain series also plays the scenarios that draw their faults, with each seed that is a multiple of this.
const SCENARIOS_EVERY: u64 = 200;

/// Runs the whole cluster under a seeded scheduler, one seed after another, and checks the invariants.
#[derive(Parser)]
#[command(name = "flexlog-sim")]
struct Arguments {
    /// The number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// Search all modes for this many processor seconds. Lists the failures by symptom, and the rarest marks.
    #[arg(long, value_name = "SECONDS", conflicts_with_all = ["seeds", "bug", "reverted"])]
    search: Option<u32>,
    /// Fail if the search leaves a mark unreached.
    #[arg(long, requires = "search")]
    all_marks: bool,
    /// Search for each reverted fix, or only for --bug, for up to this many processor seconds, and print the times.
    #[arg(long, value_name = "SECONDS", conflicts_with = "seeds")]
    reverted: Option<u32>,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// A third of the events in each run before the faults end.
    #[arg(long, default_value_t = Config::default().events)]
    events: u64,
    /// Inject no faults.
    #[arg(long)]
    calm: bool,
    /// Keep the first views: no member is dropped or added, and no process is cut off or paused.
    #[arg(long)]
    fixed: bool,
    /// Run one position with one shard, instead of trees.
    #[arg(long)]
    one: bool,
    /// Move colors and take cuts in every run, not only in a share of them.
    #[arg(long)]
    transfers: bool,
    /// Use the smallest areas and a bulk load in every run, not only in a share of them.
    #[arg(long, conflicts_with_all = ["scenario", "transfers"])]
    small_areas: bool,
    /// Move a bulk load to SSD files at once in every run, so that they are merged and rewritten.
    #[arg(long, conflicts_with_all = ["scenario", "small_areas", "nodes"])]
    many_files: bool,
    /// Run the background jobs in every run.
    #[arg(long, conflicts_with = "scenario")]
    jobs: bool,
    /// Run clusters of `flexlog serve` nodes, with the planner and with faults of whole nodes and zones.
    #[arg(long, conflicts_with_all = ["scenario", "fixed", "one", "transfers", "small_areas", "members"])]
    nodes: bool,
    /// The number of members, if there is only one shard.
    #[arg(long, default_value_t = Config::default().members)]
    members: usize,
    /// Plant this bug, by its name in `Bug`, to see which invariant finds it.
    #[arg(long, hide_possible_values = true)]
    bug: Option<Bug>,
    /// Skip these faults, by the numbers that a shrunk run prints.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(..128))]
    without: Vec<u32>,
    /// Play this scenario. The seeds decide everything that its script leaves open.
    #[arg(long, value_parser = scenario_named, conflicts_with_all = ["calm", "fixed", "one", "transfers", "members", "events", "without"])]
    scenario: Option<&'static Scenario>,
    /// List the scenarios.
    #[arg(long)]
    scenarios: bool,
    /// Do not look for a smaller run when one fails.
    #[arg(long)]
    as_it_is: bool,
    /// Continue after a seed fails.
    #[arg(long)]
    keep_going: bool,
    /// Print the last events of a run that fails.
    #[arg(long, default_value_t = 60)]
    last: usize,
}

fn scenario_named(name: &str) -> Result<&'static Scenario, String> {
    Scenario::named(name).ok_or_else(|| "there is no such scenario; --scenarios lists them".to_owned())
}

fn list(out: &mut impl Write) -> io::Result<u64> {
    for Scenario { name, execution, says, .. } in Scenario::all() {
        writeln!(out, "{execution:2}  {name:42} {says}")?;
    }
    Ok(0)
}

fn main() -> ExitCode {
    let (arguments, mut out) = (Arguments::parse(), io::stdout().lock());
    if !cfg!(debug_assertions) {
        let _ = writeln!(
            out,
            "warning: this build has no marks, tiny limits or assertions, so it finds fewer bugs, and a seed gives \
             another run: build with `--profile checked`"
        );
    }
    let failures = if arguments.scenarios {
        list(&mut out)
    } else if let Some(seconds) = arguments.search {
        search::all_modes(arguments.from, seconds, arguments.all_marks, &mut out)
    } else if let Some(seconds) = arguments.reverted {
        let bugs = if arguments.bug.is_some() { arguments.bug.as_slice() } else { &Bug::REVERTED_FIXES };
        search::time_bugs(bugs, arguments.from, seconds, &mut out)
    } else {
        series(&arguments, &mut out)
    };
    match failures {
        Ok(0) => ExitCode::SUCCESS,
        Ok(_) | Err(_) => ExitCode::FAILURE,
    }
}

/// Prints the faults of a run or the steps of its script, and the command that reproduces it.
fn again(report: &Report, flags: &str, out: &mut impl Write) -> io::Result<()> {
    for fault in &report.faults {
        writeln!(out, "    event {:6} {}", fault.event, fault.what)?;
    }
    // A failed assertion is reproduced only by a build with assertions.
    let profile = if cfg!(debug_assertions) { " --profile checked" } else { " --release" };
    writeln!(out, "  again: cargo run{profile} -p flexlog-sim -- {flags}")
}

/// Shrinks a failing run, and prints the command that reproduces the result.
fn smaller(seed: u64, config: Config, arguments: &Arguments, out: &mut impl Write) -> io::Result<Config> {
    let Some((small, report)) = shrink(seed, config) else { return Ok(config) };
    let violation = report.violation.as_ref().map(ToString::to_string).unwrap_or_default();
    writeln!(out, "  smaller: {} events, {} faults: {violation}", report.events, report.faults.len())?;
    let mut flags = format!("--seeds 1 --from {seed} --events {} --as-it-is", small.events);
    for (given, word) in [(arguments.calm, " --calm"), (arguments.fixed, " --fixed"), (arguments.one, " --one")] {
        flags.push_str(if given { word } else { "" });
    }
    flags.push_str(if small.transfers { " --transfers" } else { "" });
    flags.push_str(if small.small_areas { " --small-areas" } else { "" });
    flags.push_str(if small.many_files { " --many-files" } else { "" });
    flags.push_str(if small.jobs { " --jobs" } else { "" });
    flags.push_str(if small.nodes { " --nodes" } else { "" });
    if small.members != Config::default().members {
        flags.push_str(&format!(" --members {}", small.members));
    }
    if let Some(bug) = small.bug {
        flags.push_str(&format!(" --bug {bug:?}"));
    }
    let left_out: Vec<String> =
        (0..u128::BITS).filter(|number| small.left_out >> number & 1 == 1).map(|number| number.to_string()).collect();
    if !left_out.is_empty() {
        flags.push_str(&format!(" --without {}", left_out.join(",")));
    }
    again(&report, &flags, out)?;
    Ok(small)
}

fn series(arguments: &Arguments, out: &mut impl Write) -> io::Result<u64> {
    let config = Config {
        events: arguments.events,
        members: arguments.members,
        faults: !arguments.calm,
        views: !arguments.fixed,
        tree: !arguments.one,
        transfers: arguments.transfers,
        small_areas: arguments.small_areas,
        many_files: arguments.many_files,
        jobs: arguments.jobs,
        nodes: arguments.nodes,
        bug: arguments.bug,
        scenario: arguments.scenario,
        left_out: arguments.without.iter().fold(0, |left_out, number| left_out | 1 << number),
        ..Config::default()
    };
    let is_plain = config == Config::default();
    let started = Instant::now();
    let (mut events, mut appends, mut failed, mut done) = (0, 0, 0, 0);
    let mut counts = Counts::default();
    for seed in arguments.from..arguments.from.saturating_add(arguments.seeds) {
        done += 1;
        if is_plain && let Err(violation) = flexlog_sim::tenants::run(seed, None) {
            writeln!(out, "seed {seed}, rights and limits: {violation}")?;
            return Ok(failed + 1);
        }
        for scenario in Scenario::drawn().iter().filter(|_| is_plain && seed.is_multiple_of(SCENARIOS_EVERY)) {
            let report = run(seed, Config { scenario: Some(scenario), ..config });
            if let Some(violation) = &report.violation {
                writeln!(out, "seed {seed}, {scenario:?}: {violation}")?;
                again(&report, &format!("--scenario {scenario:?} --seeds 1 --from {seed}"), out)?;
                return Ok(failed + 1);
            }
        }
        let report = run(seed, config);
        events += report.events;
        appends += report.acknowledged;
        counts += report.counts;
        let Some(violation) = &report.violation else { continue };
        writeln!(out, "seed {seed}, event {}: {violation}", report.events)?;
        if let Some(scenario) = arguments.scenario {
            again(&report, &format!("--scenario {} --seeds 1 --from {seed}", scenario.name), out)?;
        }
        let as_it_is = arguments.as_it_is || arguments.scenario.is_some();
        let config = if as_it_is { config } else { smaller(seed, config, arguments, out)? };
        if arguments.last > 0 {
            let again = run(seed, Config { record: true, ..config });
            writeln!(out, "  {}", again.parameters)?;
            let skip = again.last_events.len().saturating_sub(arguments.last);
            again.last_events.iter().skip(skip).try_for_each(|line| writeln!(out, "  {line}"))?;
        }
        failed += 1;
        if !arguments.keep_going {
            break;
        }
    }
    let seconds = started.elapsed().as_secs_f64().max(0.001);
    let Counts {
        faults,
        crashes,
        partitions,
        lost_streams,
        refused_images,
        moves,
        switched,
        switched_early,
        cancelled,
        cuts,
        ..
    } = counts;
    let Counts {
        views,
        added,
        lost_in_turns,
        anew,
        copies,
        refilled,
        truncations,
        rotten,
        mended,
        joined_under_load,
        ..
    } = counts;
    let Counts { rewrites, merges, rotten_blocks, rotten_heads, .. } = counts;
    writeln!(
        out,
        "{done} seeds ({:.1}/s), {failed} failed; {events} events ({:.0}/s), {faults} faults: {crashes} crashes, \
         {partitions} partitions, {lost_streams} lost streams, {refused_images} older images refused; {appends} appends \
         acknowledged, {joined_under_load} joins under load, {views} view changes, {added} replicas taken in, {lost_in_turns} shards that lost two, {anew} claims asked for, {copies} copies, \
         {refilled} records refilled, \
         {truncations} truncations, {moves} moves to SSD files, {rewrites} rewrites ({merges} merges), \
         {rotten} records rotten ({rotten_blocks} with their blocks, {rotten_heads} heads), {mended} written again, \
         {switched} colors moved ({switched_early} amid faults), {cancelled} moves cancelled, {cuts} cuts; {seconds:.1} s",
        f64::from(u32::try_from(done).unwrap_or(u32::MAX)) / seconds,
        events as f64 / seconds,
    )?;
    let Counts { clones, frozen, vanished, resent, .. } = counts;
    writeln!(out, "clients: {clones} clones, {frozen} frozen, {vanished} vanished, {resent} appends resent")?;
    let Counts { job_trims, job_releases, job_removals, .. } = counts;
    writeln!(out, "jobs: {job_trims} trims, {job_releases} releases of keys, {job_removals} removals")?;
    if arguments.nodes {
        summarize_nodes(&counts, out)?;
    }
    Ok(failed)
}

fn summarize_nodes(counts: &Counts, out: &mut impl Write) -> io::Result<()> {
    let Counts { placement_actions, stale_actions, retired_replicas, lost_folders, zone_faults, .. } = counts;
    let Counts { added_nodes, removed_nodes, drained_nodes, lost_nodes, degradations, lasting_faults, .. } = counts;
    writeln!(
        out,
        "{placement_actions} placement actions ({stale_actions} stale), {retired_replicas} replicas retired, \
         {lost_folders} folders lost, {zone_faults} faults of zones; nodes: {added_nodes} added, {removed_nodes} \
         removed, {drained_nodes} drained, {lost_nodes} lost for good, {degradations} degraded; \
         liveness checked during {lasting_faults} faults"
    )
}
