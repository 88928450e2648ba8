//! Deploying a module, and rolling back to an earlier one.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use clap::Args;
use flexlog_edge::Input;
use flexlog_edge::admin::AdminCall;
use flexlog_edge::callers::Callers;
use flexlog_edge::limits::MODULE_BYTES;
use flexlog_edge::system::{CODE, Code, SystemCall};
use flexlog_protocol::small_file;

use super::session::Session;
use super::{alarms, decode_reply};
use crate::edge::Primaries;
use crate::net::{AdminRequest, Deployed, Details, FromPrimary, ToPrimary};
use crate::{Result, wasm};

#[derive(Args)]
pub(crate) struct CallerArgs {
    /// A header that identifies the caller of a request with an Idempotency-Key; repeatable. Only the named headers and
    /// cookies must then be equal in a retry [default: guessed from the headers' names].
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    caller_header: Vec<String>,
    /// A cookie that identifies the caller; repeatable.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    caller_cookie: Vec<String>,
    /// Return to guessing the caller in a domain that has named headers or cookies.
    #[arg(long, conflicts_with_all = ["caller_header", "caller_cookie"])]
    guess_callers: bool,
}

/// A module that has passed [`wasm::check`].
pub(crate) struct ModuleFile {
    bytes: Vec<u8>,
    functions: Vec<String>,
    may_drop_callers: bool,
}

impl ModuleFile {
    pub(crate) async fn read(file: &Path, callers: &CallerArgs, allow_pause: bool) -> Result<Self> {
        let mut bytes = small_file::read_at_most(file, MODULE_BYTES).map_err(|error| match error.kind() {
            ErrorKind::FileTooLarge => format!("{} {}", file.display(), wasm::too_large()),
            _ => format!("cannot read {}: {error}. Name the module's .wasm file", file.display()),
        })?;
        Callers::new(&callers.caller_header, &callers.caller_cookie)?.append_to(&mut bytes);
        let functions = wasm::check(&bytes, allow_pause).await.map_err(|why| format!("{} {why}", file.display()))?;
        let may_drop_callers = callers.guess_callers;
        Callers::in_module(&bytes).map_err(|why| format!("{}: {why}", file.display()))?;
        Ok(Self { bytes, functions, may_drop_callers })
    }

    /// Creates the domain if necessary. Returns a line of output that names the live module.
    pub(crate) async fn deploy(
        &self,
        primaries: Primaries,
        domain: &str,
        fuel: u64,
        owner: Option<String>,
    ) -> Result<String> {
        primaries.admin_request(&AdminRequest::Create { domain: domain.to_owned(), owner }).await?;
        let session = Session::for_deployment(primaries, domain);
        let mut before = None;
        for step in SystemCall::deployment(&self.bytes, fuel) {
            if let SystemCall::Deploy(code) = step {
                before = session.details().await.ok();
                session.call(deploy_call(code, self.may_drop_callers)).await?;
            } else {
                session.call(step.input()).await?;
            }
        }
        print_notes(domain, before, session.details().await.ok());
        Ok(format!("{domain} runs module {}: {}", Code::of(&self.bytes, fuel).name(), self.functions.join(", ")))
    }
}

/// The call that makes a module live.
fn deploy_call(code: Code, may_drop_callers: bool) -> Input {
    if may_drop_callers { AdminCall::DeployDroppingCallers(code).input() } else { SystemCall::Deploy(code).input() }
}

/// Tells the operator what needs attention after a deployment, if the leader has answered.
fn print_notes(domain: &str, before: Option<Details>, after: Option<Details>) {
    let Some(Details { callers, failed_alarms }) = after else { return };
    if !callers.is_empty() {
        eprintln!("{domain} identifies callers by {callers}");
    } else if let Some(Details { callers, .. }) = before.filter(|before| !before.callers.is_empty()) {
        eprintln!("{domain} no longer identifies callers by {callers}: deploy with --caller-header or --caller-cookie");
    }
    if failed_alarms > 0 {
        eprintln!("{}", alarms::advice(domain, failed_alarms));
    }
}

/// The last deployments of each domain, as the first of these primaries that answers sees them.
pub(super) async fn history(primaries: &Primaries) -> Result<BTreeMap<String, Vec<Deployed>>, String> {
    let accept = |answer| if let FromPrimary::Deployments(all) = answer { Some(all) } else { None };
    primaries.transport.request(&primaries.addresses, &ToPrimary::Deployments, accept).await
}

/// Returns a line of output that names the live module.
pub(super) async fn roll_back(
    primaries: Primaries,
    domain: &str,
    to: Option<String>,
    fuel: Option<u64>,
    may_drop_callers: bool,
) -> Result<String> {
    let session = Session::open(primaries.clone(), domain).await?;
    let live = session.call(SystemCall::Get(CODE.into()).input()).await;
    let live: Code = decode_reply(&live.map_err(|why| format!("cannot read the module of {why}"))?)?;
    // A standby's history may lag.
    let leader = Primaries { addresses: vec![session.find_leader().await?], ..primaries.clone() };
    let deployments = history(&leader).await?.remove(domain).unwrap_or_default();
    if deployments.first().is_none_or(|first| first.code != live) {
        return Err(format!("'{domain}' was deployed or has changed its leader meanwhile: try again").into());
    }
    let codes: Vec<Code> = deployments.iter().map(|deployed| deployed.code).collect();
    let mut modules = codes.clone();
    modules.dedup_by_key(|code| code.hash);
    let mut code = match &to {
        None => *codes.get(1).ok_or_else(|| format!("'{domain}' has no earlier module: deploy the one you want"))?,
        Some(start) => match modules.iter().filter(|code| code.name().starts_with(start)).collect::<Vec<_>>()[..] {
            [code] => *code,
            _ => {
                let names = modules.iter().map(Code::name).collect::<Vec<_>>().join(", ");
                return Err(
                    format!("'{}' is not one module of '{domain}': choose from {names}", start.escape_debug()).into()
                );
            }
        },
    };
    code.fuel = fuel.unwrap_or(code.fuel);
    let before = session.details().await.ok();
    let call = deploy_call(code, may_drop_callers);
    let deployed = Session::for_deployment(primaries, domain).call(call).await;
    deployed.map_err(|why| format!("{why} (to retry this rollback, add --to {} --fuel {})", code.name(), code.fuel))?;
    if code.hash == live.hash {
        eprintln!("{domain} keeps its module; its fuel was {} and is {}", live.fuel, code.fuel);
    }
    print_notes(domain, before, session.details().await.ok());
    Ok(format!("{domain} runs module {}", code.name()))
}
