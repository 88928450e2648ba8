//! The commands that operate domains. They reach primaries as an edge does.

mod alarms;
mod archive;
pub(crate) mod deploy;
mod session;
mod status;
mod transfer;

use std::io::{Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use flexlog_edge::admin::AdminCall;
use flexlog_edge::limits::VALUE_BYTES;
use flexlog_edge::primary::Status;
use flexlog_edge::system::SystemCall;
use flexlog_edge::{Key, Value};
use flexlog_service::escape;
use serde::de::DeserializeOwned;
use serde_json::json;

use self::deploy::{CallerArgs, ModuleFile};
use self::session::{Session, find};
use crate::edge::{Primaries, PrimaryList};
use crate::net::{AdminRequest, no_such_domain};
use crate::{Result, say};

/// One to five seconds of work.
pub(crate) const FUEL: u64 = 2_000_000_000;
const MAX_FUEL: u64 = 10 * FUEL;
const NAME_BYTES: usize = 48;
const MOVE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Make a module the code of a domain, which is created if it is new. Calls run on the old module until the new
    /// one is compiled.
    Deploy {
        #[command(flatten)]
        target: Target,
        /// The module.
        file: PathBuf,
        /// The fuel of one call; a unit is about one instruction.
        #[arg(long, value_name = "N", default_value_t = FUEL,
              value_parser = clap::value_parser!(u64).range(1..=MAX_FUEL))]
        fuel: u64,
        #[command(flatten)]
        callers: CallerArgs,
        /// For a new domain, the sequencer of the log that numbers its records.
        #[arg(long, value_name = "POSITION")]
        owner: Option<String>,
        #[arg(long, hide = true)]
        allow_pause: bool,
    },
    /// Undo the last deployment that changed the module, its fuel or its callers. The data stays as it is.
    Rollback {
        #[command(flatten)]
        target: Target,
        /// Another of the modules that `status` shows, or the start of its name.
        #[arg(long, value_name = "MODULE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        to: Option<String>,
        /// The fuel of one call [default: that of the module's last deployment].
        #[arg(long, value_name = "N", requires = "to", value_parser = clap::value_parser!(u64).range(1..=MAX_FUEL))]
        fuel: Option<u64>,
        /// Allow a return from named headers or cookies to a deployment that guesses its callers.
        #[arg(long)]
        guess_callers: bool,
    },
    /// Set the value of a key.
    Put {
        #[command(flatten)]
        target: Target,
        key: String,
        /// The value [default: standard input].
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
    /// Print the keys that begin with a prefix, in order.
    List {
        #[command(flatten)]
        target: Target,
        #[arg(default_value = "")]
        prefix: String,
        /// One JSON string for each key. Otherwise control characters are escaped.
        #[arg(long)]
        json: bool,
    },
    /// Print the pending and the failed alarms.
    Alarms {
        #[command(flatten)]
        target: Target,
        /// Make the failed alarms due again, each with all its attempts, and print only their number.
        #[arg(long)]
        retry: bool,
        /// One JSON object for each alarm.
        #[arg(long)]
        json: bool,
    },
    /// Write one consistent state of a domain: its module, keys, alarms and kept replies.
    Export {
        #[command(flatten)]
        target: Target,
        /// The file, which is replaced only by a complete export, or - for standard output.
        #[arg(default_value = "-")]
        file: PathBuf,
    },
    /// Load an export into a new or empty domain. If it is interrupted, run it again.
    Import {
        #[command(flatten)]
        target: Target,
        /// The export, or - for standard input.
        #[arg(default_value = "-")]
        file: PathBuf,
        /// For a new domain, the sequencer of the log that numbers its records.
        #[arg(long, value_name = "POSITION")]
        owner: Option<String>,
        #[arg(long, hide = true)]
        allow_pause: bool,
    },
    /// Permanently delete a domain with its data, modules and colors.
    DeleteDomain {
        #[command(flatten)]
        target: Target,
        /// Confirm the deletion.
        #[arg(long)]
        yes: bool,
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

impl Target {
    fn primaries(&self) -> Result<Primaries> {
        self.primaries.load("client")
    }

    async fn open(&self) -> Result<Session> {
        Session::open(self.primaries()?, &self.domain).await
    }

    async fn call_on_key(&self, key: &str, call: SystemCall) -> Result<Value> {
        let value = self.open().await?.call(call.input()).await;
        Ok(value.map_err(|why| format!("key '{}' of {why}", key.escape_debug()))?)
    }
}

/// Checks the name of a domain or a site.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if is_plain && (1..=NAME_BYTES).contains(&text.len()) {
        return Ok(text.to_owned());
    }
    Err(format!("invalid name '{}': use 1 to {NAME_BYTES} ASCII letters, digits, _ and -", text.escape_debug()))
}

/// A time since 1970 in RFC 3339.
fn timestamp(time: Duration) -> String {
    let parsed = i64::try_from(time.as_secs()).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    parsed.map_or_else(|| format!("{} s after 1970", time.as_secs()), |time| time.to_string())
}

async fn relocate(target: Target, to: String, owner: Option<String>) -> Result {
    let transport = target.primaries()?.transport;
    let domain = target.domain;
    let to = [to];
    let destination = transport.admin_request(&to, &AdminRequest::Report).await?;
    let site = destination.site.clone();
    let Some(Status { leader: Some(leader), home: before, .. }) = find(destination, &domain)? else {
        return Err(format!("the primary at {} knows no leader of '{domain}' yet: try again", to[0]).into());
    };
    transport.admin_request(&[leader], &AdminRequest::Move { domain: domain.clone(), site, owner }).await?;
    let arrival = async {
        loop {
            match find(transport.admin_request(&to, &AdminRequest::Report).await?, &domain)? {
                Some(Status { leader: Some(leader), home, .. }) if home != before => {
                    say(format_args!("{domain} is at site {}, in color {}, led by {leader}", home.site, home.color));
                    return Ok(());
                }
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let timed_out =
        |_| format!("'{domain}' has not arrived: see `flexlog-edge status`, and move it again if necessary");
    tokio::time::timeout(MOVE_TIMEOUT, arrival).await.map_err(timed_out)?
}

fn decode_reply<T: DeserializeOwned>(reply: &[u8]) -> Result<T> {
    let unreadable = |_| "cannot read the primary's reply: use the `flexlog-edge` of its version".into();
    postcard::from_bytes(reply).map_err(unreadable)
}

async fn list(target: &Target, prefix: &str, as_json: bool) -> Result {
    let session = target.open().await?;
    let mut after = None;
    loop {
        let page = session.call(AdminCall::List { prefix: prefix.to_owned(), after }.input()).await?;
        let mut keys: Vec<Key> = decode_reply(&page)?;
        let line = |key: &Key| if as_json { escape::json(&json!(**key).to_string()) } else { escape::line(key.as_bytes()) } + "\n";
        match std::io::stdout().write_all(keys.iter().map(line).collect::<String>().as_bytes()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(()),
            written => written?,
        }
        after = keys.pop();
        if after.is_none() {
            return Ok(());
        }
    }
}

async fn delete_domain(primaries: Primaries, domain: &str) -> Result {
    let has_existed = find(primaries.admin_request(&AdminRequest::Report).await?, domain).is_ok();
    let Err(why) = primaries.admin_request(&AdminRequest::Delete { domain: domain.to_owned() }).await else {
        return Ok(());
    };
    // A primary may have deleted it without answering in time, and the next one then finds nothing to delete.
    if !(has_existed && session::confirm_deletion(primaries, domain).await) {
        return Err(why.into());
    }
    if why != no_such_domain(domain) {
        eprintln!("the deletion has taken effect despite an error: {why}");
    }
    Ok(())
}

pub(crate) async fn run(command: Command) -> Result {
    match command {
        Command::Deploy { target, file, fuel, callers, owner, allow_pause } => {
            let primaries = target.primaries()?;
            let module = ModuleFile::read(&file, &callers, allow_pause).await?;
            say(module.deploy(primaries, &target.domain, fuel, owner).await?);
        }
        Command::Rollback { target, to, fuel, guess_callers } => {
            say(deploy::roll_back(target.primaries()?, &target.domain, to, fuel, guess_callers).await?)
        }
        Command::Put { target, key, value } => {
            let mut bytes = value.clone().unwrap_or_default().into_bytes();
            if value.is_none() {
                std::io::stdin().take(VALUE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
            }
            target.call_on_key(&key, SystemCall::Put(key.as_str().into(), Some(bytes.into()))).await?;
        }
        Command::Get { target, key } => {
            let value = target.call_on_key(&key, SystemCall::Get(key.as_str().into())).await?;
            let mut out = std::io::stdout();
            out.write_all(&value)?;
            if std::io::IsTerminal::is_terminal(&out) {
                say("");
            }
            out.flush()?;
        }
        Command::Delete { target, key } => {
            target.call_on_key(&key, SystemCall::Put(key.as_str().into(), None)).await?;
        }
        Command::List { target, prefix, json } => list(&target, &prefix, json).await?,
        Command::Alarms { target, retry: false, json } => alarms::print(&target, json).await?,
        Command::Alarms { target, retry: true, json } => alarms::retry(&target, json).await?,
        Command::Export { target, file } => transfer::export(&target.primaries()?, &target.domain, &file).await?,
        Command::Import { target, file, owner, allow_pause } => {
            say(transfer::import(target.primaries()?, &target.domain, &file, owner, allow_pause).await?);
        }
        Command::DeleteDomain { target, yes } => {
            let domain = target.domain.clone();
            if !yes {
                return Err(
                    format!("this deletes '{domain}' with all its data, and cannot be undone: add --yes").into()
                );
            }
            delete_domain(target.primaries()?, &domain).await?;
            say(format_args!("{} is deleted", target.domain));
        }
        Command::Move { target, to, owner } => relocate(target, to, owner).await?,
        Command::Status { primaries, json } => status::print(&primaries.load("client")?, json).await?,
    }
    Ok(())
}
