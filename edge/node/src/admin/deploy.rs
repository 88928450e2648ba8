//! Deploying a module, and rolling back to an earlier one.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

use flexlog_edge::limits::MODULE_BYTES;
use flexlog_edge::system::{CODE, Code, SystemCall};

use super::session::Session;
use crate::edge::Primaries;
use crate::net::{AdminRequest, Deployed, FromPrimary, ToPrimary};
use crate::{Result, wasm};

/// A module that has passed [`wasm::check`].
pub(crate) struct ModuleFile {
    bytes: Vec<u8>,
    functions: Vec<String>,
}

impl ModuleFile {
    pub(crate) async fn read(file: &Path, allow_pause: bool) -> Result<Self> {
        let mut bytes = Vec::new();
        let limit = MODULE_BYTES as u64 + 1;
        let read = std::fs::File::open(file).and_then(|open| open.take(limit).read_to_end(&mut bytes));
        read.map_err(|error| format!("cannot read {}: {error}. Name the module's .wasm file", file.display()))?;
        let functions = wasm::check(&bytes, allow_pause).await.map_err(|why| format!("{} {why}", file.display()))?;
        Ok(Self { bytes, functions })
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
        for step in SystemCall::deployment(&self.bytes, fuel) {
            session.call(step.input()).await?;
        }
        Ok(format!("{domain} runs module {}: {}", Code::of(&self.bytes, fuel).name(), self.functions.join(", ")))
    }
}

/// The last deployments of each domain, as the first of these primaries that answers sees them.
pub(super) async fn history(primaries: &Primaries) -> Result<BTreeMap<String, Vec<Deployed>>, String> {
    let accept = |answer| if let FromPrimary::Deployments(all) = answer { Some(all) } else { None };
    primaries.transport.request(&primaries.addresses, &ToPrimary::Deployments, accept).await
}

/// Returns a line of output that names the live module.
pub(super) async fn roll_back(primaries: Primaries, domain: &str, to: Option<String>) -> Result<String> {
    let session = Session::open(primaries.clone(), domain).await?;
    let live = session.call(SystemCall::Get(CODE.into()).input()).await;
    let live: Code = postcard::from_bytes(&live.map_err(|why| format!("cannot read the module of {why}"))?)?;
    // A standby's history may lag.
    let leader = Primaries { addresses: vec![session.find_leader().await?], ..primaries.clone() };
    let deployments = history(&leader).await?.remove(domain).unwrap_or_default();
    if deployments.first().is_none_or(|first| first.code != live) {
        return Err(format!("'{domain}' was deployed or has changed its leader meanwhile: try again").into());
    }
    let codes: Vec<Code> = deployments.iter().map(|deployed| deployed.code).collect();
    let code = match &to {
        None => *codes.get(1).ok_or_else(|| format!("'{domain}' has no earlier module: deploy the one you want"))?,
        Some(start) => match codes.iter().filter(|code| code.name().starts_with(start)).collect::<Vec<_>>()[..] {
            [code] => *code,
            _ => {
                let names = codes.iter().map(Code::name).collect::<Vec<_>>().join(", ");
                return Err(
                    format!("'{}' is not one module of '{domain}': choose from {names}", start.escape_debug()).into()
                );
            }
        },
    };
    let deployed = Session::for_deployment(primaries, domain).call(SystemCall::Deploy(code).input()).await;
    deployed.map_err(|why| format!("{why} (to repeat it, add --to {})", code.name()))?;
    Ok(format!("{domain} runs module {}", code.name()))
}
