//! The commands that deploy, read, write, move and show domains. They reach primaries as an edge does.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use flexlog_edge::edge::End;
use flexlog_edge::limits::{MODULE_BYTES, VALUE_BYTES};
use flexlog_edge::primary::Status;
use flexlog_edge::system::{Code, SystemCall};
use flexlog_edge::{Reply, Value};
use serde_json::json;

use crate::edge::{Link, PrimaryList, Route};
use crate::net::{Ask, DomainReport, Report};
use crate::wasm::{self, Engine};
use crate::{Result, say};

/// One to five seconds of work.
pub(crate) const FUEL: u64 = 2_000_000_000;
const NAME_BYTES: usize = 48;
const MOVE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Make a module the code of a domain, which is created if it is new. Every call runs wholly on the old code or on the new.
    Deploy {
        #[command(flatten)]
        target: Target,
        /// The module.
        file: PathBuf,
        /// What one call may use; a unit is about one instruction.
        #[arg(long, value_name = "N", default_value_t = FUEL, value_parser = clap::value_parser!(u64).range(1..=10 * FUEL))]
        fuel: u64,
        /// For a new domain, the sequencer of the log that numbers its records.
        #[arg(long, value_name = "POSITION")]
        owner: Option<String>,
        #[arg(long, hide = true)]
        allow_pause: bool,
    },
    /// Set the value of a key.
    Put {
        #[command(flatten)]
        target: Target,
        key: String,
        /// Without it, standard input.
        value: Option<String>,
    },
    /// Print the value of a key. Exits with 1 if it has none.
    Get {
        #[command(flatten)]
        target: Target,
        key: String,
    },
    /// Delete the value of a key.
    Delete {
        #[command(flatten)]
        target: Target,
        key: String,
    },
    /// Move a domain to new colors, and to the site of another primary. Its calls wait meanwhile.
    Move {
        #[command(flatten)]
        target: Target,
        /// A running primary at the new site.
        #[arg(long, value_name = "ADDR")]
        to: String,
        /// The sequencer of the log that is to number its records: one at that site.
        #[arg(long, value_name = "POSITION")]
        owner: Option<String>,
    },
    /// Print the domains as the first primary that answers sees them. Exits with 1 if one has a problem.
    Status {
        #[command(flatten)]
        primaries: PrimaryList,
        /// One JSON object for each domain.
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args)]
pub(crate) struct Target {
    #[arg(value_parser = name)]
    domain: String,
    #[command(flatten)]
    primaries: PrimaryList,
}

/// Of a domain or a site.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if is_plain && (1..=NAME_BYTES).contains(&text.len()) {
        return Ok(text.to_owned());
    }
    Err(format!("'{}' is no name: take 1 to {NAME_BYTES} ASCII letters, digits, _ and -", text.escape_debug()))
}

/// A module that nodes will take.
pub(crate) struct Checked {
    bytes: Vec<u8>,
    functions: String,
}

pub(crate) fn check(file: &Path, allow_pause: bool) -> Result<Checked> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(file).and_then(|open| open.take(MODULE_BYTES as u64 + 1).read_to_end(&mut bytes));
    read.map_err(|error| format!("cannot read {}: {error}. Name the module's .wasm file", file.display()))?;
    let module = Engine::new(1, wasm::EDGE_STACK_BYTES, allow_pause)?.compile(&bytes);
    let functions = module.map_err(|why| format!("{} {why}", file.display()))?.functions().join(", ");
    Ok(Checked { bytes, functions })
}

/// Gives a line that says what was deployed.
pub(crate) async fn deploy(
    route: Route,
    domain: &str,
    module: &Checked,
    fuel: u64,
    owner: Option<String>,
) -> Result<String> {
    route.transport.ask(&route.primaries, &Ask::Create { domain: domain.to_owned(), owner }).await?;
    let link = Link::start(domain, route, None);
    for step in SystemCall::deployment(&module.bytes, fuel) {
        call(&link, domain, &step).await?;
    }
    Ok(format!("{domain} runs module {}: {}", Code::of(&module.bytes, fuel).name(), module.functions))
}

async fn call(link: &Link, what: &str, call: &SystemCall) -> Result<Value> {
    let why = match link.call_primary(call.input()).await {
        End::Valid(Reply { status: 200, body, .. }) | End::Ran(Reply { status: 200, body, .. }) => return Ok(body),
        End::Valid(reply) | End::Ran(reply) => String::from_utf8_lossy(&reply.body).trim_end().to_owned(),
        End::Busy => "the primary is busy, and nothing was written: try again".to_owned(),
        End::NoLeader => link.trouble().unwrap_or_else(|| "no primary leads it: see `flexlog-edge status`".to_owned()),
        End::Unknown => "the primary has not answered, and it may have been done: do it again".to_owned(),
    };
    Err(format!("{what}: {why}").into())
}

async fn on_key(target: &Target, key: &str, system: SystemCall) -> Result<Value> {
    let route = target.primaries.route("client")?;
    find(route.transport.ask(&route.primaries, &Ask::Report).await?, &target.domain)?;
    let what = format!("key '{}' of {}", key.escape_debug(), target.domain);
    call(&Link::start(&target.domain, route, None), &what, &system).await
}

fn find(report: Report, name: &str) -> Result<Option<Status>> {
    let found = report.domains.into_iter().find(|domain| domain.name == name);
    Ok(found.ok_or_else(|| format!("there is no domain '{name}': `flexlog-edge deploy` makes one"))?.status)
}

async fn relocate(Target { domain, primaries }: Target, to: String, owner: Option<String>) -> Result {
    let (transport, to) = (primaries.route("client")?.transport, [to]);
    let there = transport.ask(&to, &Ask::Report).await?;
    let site = there.site.clone();
    let Some(Status { leader: Some(leader), home: before, .. }) = find(there, &domain)? else {
        return Err(format!("the primary at {} knows no leader of '{domain}' yet: try again", to[0]).into());
    };
    transport.ask(&[leader], &Ask::Move { domain: domain.clone(), site, owner }).await?;
    let arrival = async {
        loop {
            match find(transport.ask(&to, &Ask::Report).await?, &domain)? {
                Some(Status { leader: Some(leader), home, .. }) if home != before => {
                    say(format_args!("{domain} is at site {}, in color {}, led by {leader}", home.site, home.color));
                    return Ok(());
                }
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let late =
        |_| format!("'{domain}' has not arrived: see `flexlog-edge status`, and move it again if it is where it was");
    tokio::time::timeout(MOVE_TIMEOUT, arrival).await.map_err(late)?
}

fn print_status(DomainReport { name, status, problem }: &DomainReport, as_json: bool) {
    let module = status.as_ref().and_then(|status| status.code).map(|code| code.name());
    match status {
        _ if as_json => say(json!({
            "domain": name,
            "site": status.as_ref().map(|status| &status.home.site),
            "color": status.as_ref().map(|status| &status.home.color),
            "leader": status.as_ref().map(|status| &status.leader),
            "module": module,
            "keys": status.as_ref().map(|status| status.keys),
            "bytes": status.as_ref().map(|status| status.bytes),
            "intents": status.as_ref().map(|status| status.intents),
            "problem": problem,
        })),
        Some(Status { leader, home, keys, bytes, .. }) => {
            let (leader, module) = (leader.as_deref().unwrap_or("nobody"), module.as_deref().unwrap_or("none"));
            let (leader, site) = (leader.escape_debug(), &home.site);
            say(format_args!("{name}: at site {site}, led by {leader}, module {module}, {keys} keys, {bytes} bytes"));
        }
        None => say(format_args!("{name}: is being loaded")),
    }
    if let Some(problem) = problem.as_ref().filter(|_| !as_json) {
        say(format_args!("  problem: {}", problem.replace(char::is_control, " ")));
    }
}

pub(crate) async fn run(command: Command) -> Result {
    match command {
        Command::Deploy { target, file, fuel, owner, allow_pause } => {
            say(deploy(target.primaries.route("client")?, &target.domain, &check(&file, allow_pause)?, fuel, owner)
                .await?);
        }
        Command::Put { target, key, value } => {
            let mut bytes = value.clone().unwrap_or_default().into_bytes();
            if value.is_none() {
                std::io::stdin().take(VALUE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
            }
            on_key(&target, &key, SystemCall::Put(key.as_str().into(), Some(bytes.into()))).await?;
        }
        Command::Get { target, key } => {
            let (value, mut out) =
                (on_key(&target, &key, SystemCall::Get(key.as_str().into())).await?, std::io::stdout());
            out.write_all(&value)?;
            if std::io::IsTerminal::is_terminal(&out) {
                say("");
            }
            out.flush()?;
        }
        Command::Delete { target, key } => {
            drop(on_key(&target, &key, SystemCall::Put(key.as_str().into(), None)).await?)
        }
        Command::Move { target, to, owner } => relocate(target, to, owner).await?,
        Command::Status { primaries, json } => {
            let route = primaries.route("client")?;
            let domains = route.transport.ask(&route.primaries, &Ask::Report).await?.domains;
            domains.iter().for_each(|domain| print_status(domain, json));
            if let Some(domain) = domains.iter().find(|domain| domain.problem.is_some()) {
                return Err(format!("'{}' has a problem", domain.name).into());
            }
        }
    }
    Ok(())
}
