//! `flexlog token`. A token is generated here, and only its hash goes to the cluster.

use std::num::NonZeroU64;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use flexlog_server::access::{secret, unix_now};
use flexlog_server::rollback::is_missing;
use flexlog_text::amount;
use flexlog_tree_config::access::{Change, TokenRecord, token_id};
use jiff::Timestamp;
use serde_json::json;

use super::{Common, Stop, note, rights};

/// Commands of `flexlog token`.
#[derive(Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token for a principal and print it. It cannot be shown again.
    Create {
        /// The principal that owns the token. Give it permissions with `flexlog role grant`.
        principal: String,
        /// The token's lifetime, such as 12h or 90d [default: until it is revoked].
        #[arg(long, value_name = "AGE", value_parser = amount::seconds)]
        expires: Option<NonZeroU64>,
        #[command(flatten)]
        delivery: Delivery,
        #[command(flatten)]
        common: Common,
    },
    /// List the tokens, without their secrets.
    #[command(alias = "ls")]
    List(Common),
    /// Revoke a token, and close the connections that use it.
    Revoke {
        /// The token's id from `flexlog token list`, or the token itself.
        #[arg(required_unless_present = "principal")]
        id: Option<String>,
        /// Revoke all tokens of this principal.
        #[arg(long, value_name = "NAME", conflicts_with = "id")]
        principal: Option<String>,
        #[command(flatten)]
        common: Common,
    },
}

/// Where a new token goes.
#[derive(Args)]
pub(crate) struct Delivery {
    /// Write the token to this new file, readable only by you, instead of printing it.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

impl Delivery {
    fn check(&self) -> Result<(), Stop> {
        match self.out.as_ref().filter(|file| !is_missing(file)) {
            Some(file) => Err(Stop::Failed(format!("{} already exists: name another file", file.display()))),
            None => Ok(()),
        }
    }

    pub(super) fn deliver(&self, common: &Common, token: &str, principal: &str) -> Result<(), Stop> {
        self.check()?;
        let hash = secret::hash(token.as_bytes());
        let mut object = json!({ "id": token_id(&hash), "principal": principal });
        match &self.out {
            Some(file) => secret::write_new(file, token)
                .map_err(|error| Stop::Failed(format!("cannot write the token to {}: {error}", file.display())))?,
            None => object["token"] = token.into(),
        }
        common.output().result(&object, self.out.is_none().then(|| token.to_owned()))
    }
}

fn time_text(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    format!("{:.0}", time.unwrap_or(Timestamp::MAX))
}

pub(crate) async fn run(command: TokenCommand) -> Result<(), Stop> {
    match command {
        TokenCommand::Create { principal, expires, delivery, common } => {
            delivery.check()?;
            let token = secret::new_token()?;
            let (hash, lifetime) = (secret::hash(token.as_bytes()), expires.map(NonZeroU64::get));
            let id = token_id(&hash).to_owned();
            rights::change(&common, Change::CreateToken { hash, principal: principal.clone(), lifetime }).await?;
            let lost = |_: &Stop| {
                note(&format!("the new token could not be delivered: remove it with `flexlog token revoke {id}`"));
            };
            delivery.deliver(&common, &token, &principal).inspect_err(lost)?;
            note(&format!("made token {id} of '{principal}'; it cannot be shown again"));
            Ok(())
        }
        TokenCommand::List(common) => {
            let mut tokens: Vec<_> = rights::policy(&common).await?.tokens.into_iter().collect();
            tokens.sort_by(|(_, a), (_, b)| (&a.principal, a.created).cmp(&(&b.principal, b.created)));
            let items = tokens.into_iter().map(|(hash, TokenRecord { principal, created, expires })| {
                let (id, is_expired) = (token_id(&hash).to_owned(), expires.is_some_and(|at| at <= unix_now()));
                let (created, expires) = (time_text(created), expires.map(time_text));
                let object = json!({ "id": id, "principal": principal, "created": created, "expires": expires });
                let expires =
                    expires.unwrap_or_else(|| "never".to_owned()) + if is_expired { " (expired)" } else { "" };
                (object, [id, principal, created, expires])
            });
            rights::list(&common, ["ID", "PRINCIPAL", "CREATED", "EXPIRES"], items)
        }
        TokenCommand::Revoke { id, principal, common } => {
            let id = id.as_deref().unwrap_or_default().trim();
            // Accept the token itself: a user who finds a leaked one does not know its id.
            let id = if id.starts_with("flexlog_") { token_id(&secret::hash(id.as_bytes())).into() } else { id.into() };
            let (change, what) = match principal {
                Some(name) => (Change::RevokeTokensOf(name.clone()), format!("all tokens of '{name}'")),
                None => (Change::RevokeToken(String::clone(&id)), format!("token {id}")),
            };
            let version = rights::change(&common, change).await?;
            common.output().result(&json!({ "version": version }), [format!("revoked {what}")])
        }
    }
}
