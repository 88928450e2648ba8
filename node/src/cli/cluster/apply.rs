//! `flexlog cluster apply`: shows how a running cluster differs from its file, and changes it step by step.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_server::process::{Apply, Options, StepError};
use flexlog_tree_config::plan::Step;
use flexlog_tree_config::topology::Topology;

use crate::cli::process::named::role_of;
use crate::cli::{Stop, amount, count, note, removal};

/// The retry interval of a blocked step, and the delay before its reason is printed.
const TRY_EVERY: Duration = Duration::from_millis(100);
const SAY_AFTER: Duration = Duration::from_millis(500);

/// Arguments of `flexlog cluster apply`.
#[derive(Args)]
pub(crate) struct ApplyArgs {
    /// The topology file with the desired state.
    file: PathBuf,
    /// Show the steps without applying them.
    #[arg(long)]
    dry_run: bool,
    /// Remove shards, replicas and voters without asking for confirmation.
    #[arg(long, short)]
    yes: bool,
    /// The timeout for each step, such as 90s or 10m [default: never].
    #[arg(long, value_name = "TIME", value_parser = |text: &str| amount::wait(text, u32::MAX.into()))]
    timeout: Option<Duration>,
    /// With QUIC: the process whose certificate to present [default: the root].
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
}

pub(super) async fn run(args: ApplyArgs) -> Result<(), Stop> {
    let topology = Topology::load(&args.file)?;
    let role = role_of(args.name.as_deref().unwrap_or(&topology.root().name));
    let (options, file) = (Options::new(topology, role), args.file.display());
    let apply = Apply::connect(&options).await?;
    let refused = |all: Vec<String>| Stop::Failed(format!("nothing was changed:\n{}", all.join("\n")));
    // Only transient errors are retried: running the same command again does not help a refused file.
    let check = async || match apply.check_file(&options).await {
        Err(error) if error.is_retryable() => Err(error),
        checked => Ok(checked),
    };
    persist(args.timeout, &check).await?.map_err(|error| refused(vec![error.to_string()]))?;
    let steps = persist(args.timeout, async || apply.plan().await).await?.map_err(refused)?;
    if steps.is_empty() {
        if !args.dry_run {
            persist(args.timeout, async || apply.record_revision().await).await?;
        }
        for name in persist(args.timeout, async || apply.absent().await).await?.into_iter().map(Topology::replica_name)
        {
            note(&format!("{name} is out of its view: start it, or if it runs, try `flexlog drain {name} --undo`"));
        }
        return Ok(writeln!(io::stdout(), "the cluster is as {file} describes it")?);
    }
    steps.iter().try_for_each(|step| writeln!(io::stdout(), "{step}"))?;
    let removals = persist(args.timeout, async || apply.removals(&steps).await).await?;
    removals.iter().for_each(|removal| note(&format!("{file} {removal}")));
    if !removals.is_empty() && options.topology.revision().is_none() {
        note(&format!(
            "{file} has no `revision`, so it cannot be distinguished from an outdated file: add `revision = 1`"
        ));
    }
    if args.dry_run {
        return Ok(());
    }
    if !removals.is_empty()
        && !args.yes
        && persist(args.timeout, async || apply.removes_data_or_vote(&steps).await).await?
    {
        removal::confirm("removed ids cannot be used again").await?;
        if persist(args.timeout, async || apply.plan().await).await?.map_err(refused)? != steps {
            return Err(refused(vec!["the cluster has changed meanwhile: run the command again".to_owned()]));
        }
    }
    persist(args.timeout, async || apply.record_revision().await).await?;
    persist(args.timeout, async || apply.begin().await).await?;
    for step in &steps {
        // A newer file may have been applied while the previous step waited.
        persist(args.timeout, async || apply.record_revision().await).await?;
        persist(args.timeout, async || apply.take(step).await).await?;
        writeln!(io::stdout(), "done: {step}{}", afterwards(step))?;
    }
    // Not before: they may have been voters.
    if steps.iter().any(|step| matches!(step, Step::Standbys(..))) {
        note(&format!("standbys that {file} does not name can be stopped"));
    }
    let made = count(steps.len(), "change");
    Ok(writeln!(io::stdout(), "{made} made. Give every process {file} before its next start")?)
}

/// What is left for the operator.
fn afterwards(step: &Step) -> &'static str {
    match step {
        Step::RemoveReplica(..) => ". Stop it; its folder can go",
        Step::RemoveShard(_) => ". Stop its replicas; their folders can go",
        Step::RemoveSequencer(_) => ". Stop its processes",
        _ => "",
    }
}

/// Retries transient errors, and prints the reason for a long wait.
async fn persist<T>(timeout: Option<Duration>, act: impl AsyncFn() -> Result<T, StepError>) -> Result<T, Stop> {
    let (begun, mut said) = (Instant::now(), String::new());
    loop {
        let error = match act().await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        if !error.is_retryable() || timeout.is_some_and(|timeout| begun.elapsed() > timeout) {
            return Err(Stop::Failed(format!("{error}. Run the same command again to resume")));
        }
        if begun.elapsed() > SAY_AFTER && std::mem::replace(&mut said, error.to_string()) != said {
            note(&format!("waiting: {said}"));
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}
