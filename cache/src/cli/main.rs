//! The command `flexlog-cache-site`: runs and manages sites of the cache, and inspects their objects.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "it is a command")]

mod compactor;
mod connect;
mod demo;
mod gate;
mod objects;
mod up;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::{Args, Parser, Subcommand};
use flexlog_cache::site::admin::{self, SiteStatus};
use flexlog_cache::site::{Jwt, Rights, SiteId};
use flexlog_cache_core::Scope;
use flexlog_protocol::small_file;
use flexlog_service::logging::LogArgs;

use self::connect::ConnectArgs;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Sites of the FlexLog cache. Each keeps all objects, with its history in a FlexLog cluster of its own.
#[derive(Parser)]
#[command(name = "flexlog-cache-site", version, long_version = flexlog_version::with_commit!())]
#[command(term_width = flexlog_service::help::width())]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    logging: LogArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Run sites with their own logs in one process, and serve a shopping list that uses them.
    Demo(demo::DemoArgs),
    /// Create the first site of a new group, and print its id.
    Init(NewSite),
    /// Add a site to the group of a running one, and print its id. For a site of that group, change its address.
    Add {
        #[command(flatten)]
        site: NewSite,
        /// The log of a running site, whose snapshot is copied.
        #[arg(long, value_name = "ADDR")]
        from: String,
    },
    /// Run a process of a site. One of them serves; the others are standbys.
    Up(Box<up::UpArgs>),
    /// Permanently remove a site, running or lost.
    Remove {
        /// Its id, as `status` prints it.
        #[arg(value_parser = site_id)]
        site: SiteId,
        /// Remove a site that this one does not know, because it was added after the restored backup.
        #[arg(long)]
        unknown: bool,
        #[command(flatten)]
        log: ConnectArgs,
    },
    /// Print what a site knows of itself and the others. Exits with 1 if it has a problem.
    Status {
        #[command(flatten)]
        log: ConnectArgs,
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
    },
    /// When no site remains: create a new one from a restored history, and remove all others.
    Recover {
        #[command(flatten)]
        site: NewSite,
        /// Confirm that writes after the backup are lost.
        #[arg(long, required = true)]
        give_up_other_sites: bool,
    },
    /// Print a token for a user, signed with a secret.
    Token(TokenArgs),
    #[command(flatten)]
    Objects(objects::ObjectCommand),
    #[command(name = compactor::COMMAND, hide = true)]
    Compact,
}

#[derive(Args)]
struct NewSite {
    #[command(flatten)]
    log: ConnectArgs,
    /// Where other sites reach this log [default: as --cluster]
    #[arg(long, value_name = "ADDR")]
    address: Option<String>,
}

impl NewSite {
    fn address(&self) -> &str {
        self.address.as_deref().unwrap_or(self.log.address())
    }
}

#[derive(Args)]
struct TokenArgs {
    /// The file with the secret, as given to `up`.
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// The user.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    who: String,
    /// A name, or a prefix that ends in '/', that may be read. May be repeated.
    #[arg(long, value_name = "PREFIX", value_parser = scope)]
    read: Vec<String>,
    /// The same for writing.
    #[arg(long, value_name = "PREFIX", value_parser = scope)]
    write: Vec<String>,
    /// How long the token is valid.
    #[arg(long, default_value_t = 3600)]
    seconds: u32,
}

fn site_id(text: &str) -> Result<SiteId, &'static str> {
    text.parse().map_err(|_| "give the 16 hexadecimal digits that `flexlog-cache-site status` prints")
}

fn scope(text: &str) -> Result<String, flexlog_cache::Stop> {
    Scope::try_from(text).map(|_| text.to_owned())
}

fn unreadable(path: &Path, what: &str, error: &std::io::Error) -> String {
    format!("cannot read {what} from {}: {error}; name a file that has it", path.display())
}

/// Prints a line. A closed output is not a failure.
fn print_line(line: impl std::fmt::Display) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn print_status(status: &SiteStatus) {
    print_line(format!(
        "site {}: {}, {} not stable",
        status.site,
        if status.running { "running" } else { "not running" },
        status.unstable
    ));
    for (index, member) in status.sites.iter().enumerate() {
        let role = [(index == 0, ", home"), (!member.begun, ", not begun")]
            .map(|(is, role)| if is { role } else { "" })
            .concat();
        print_line(format!("  {}  {}  {} born{role}", member.site, member.address.escape_debug(), member.born));
    }
    status.removed.iter().for_each(|site| print_line(format!("  {site}  removed")));
    for problem in &status.problems {
        print_line(format!("problem: {}", flexlog_service::escape::line(problem)));
    }
}

async fn run(command: Command) -> Outcome<ExitCode> {
    match command {
        Command::Demo(args) => demo::run(args).await?,
        Command::Up(args) => up::run(*args).await?,
        Command::Init(site) => {
            print_line(admin::init(&site.log.connect().await?, &site.log.name, site.address()).await?)
        }
        Command::Add { site, from } => {
            let log = site.log.connect().await?;
            let source = site.log.dial(from).await?;
            print_line(admin::add(&log, &site.log.name, site.address(), &source).await?);
        }
        Command::Remove { site, unknown, log } => {
            let client = log.connect().await?;
            let (name, log) = (&log.name, log.address());
            let removed = if unknown {
                admin::remove_unknown(&client, name, site).await
            } else {
                admin::remove(&client, name, site).await
            };
            if !removed? {
                return Err(format!(
                    "the removal of {site} is recorded, but the site at {log} is not running: start it, or use another"
                )
                .into());
            }
            print_line(format!("site {site} is removed"));
        }
        Command::Status { log, json } => {
            let status = admin::status(&log.connect().await?, &log.name).await?;
            if json {
                print_line(serde_json::to_string(&status)?)
            } else {
                print_status(&status)
            }
            return Ok(ExitCode::from(u8::from(!status.problems.is_empty())));
        }
        Command::Recover { site, .. } => {
            print_line(admin::recover(&site.log.connect().await?, &site.log.name, site.address()).await?)
        }
        Command::Token(TokenArgs { key, who, read, write, seconds }) => {
            let rights = Rights { who, read, write, until: SystemTime::now() + Duration::from_secs(seconds.into()) };
            let secret = small_file::read(&key).map_err(|error| unreadable(&key, "the secret", &error))?;
            print_line(Jwt::sign(&secret, &rights).map_err(|error| format!("{}: {error}", key.display()))?);
        }
        Command::Objects(command) => objects::run(command).await?,
        Command::Compact => return compactor::serve(),
    }
    Ok(ExitCode::SUCCESS)
}

fn main() -> ExitCode {
    let cli: Cli = flexlog_service::variables::parse();
    cli.logging.init("flexlog-cache-site", "warn,flexlog_cache=info");
    let outcome =
        tokio::runtime::Runtime::new().map_err(Into::into).and_then(|runtime| runtime.block_on(run(cli.command)));
    outcome.unwrap_or_else(|error| {
        eprintln!("flexlog-cache-site: {error}");
        ExitCode::FAILURE
    })
}
