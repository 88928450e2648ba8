//! The options of `up` for checking users' tokens.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser as NonEmpty;
use clap::{Args, value_parser};
use flexlog_cache::site::{Grant, Jwks, Jwt};
use flexlog_net::pem::read_pem;

use crate::{Outcome, unreadable};

#[derive(Args)]
#[command(next_help_heading = "Users' tokens")]
pub(crate) struct GateArgs {
    /// A file with a secret of 32 bytes or more, or with public keys in PEM. It is reloaded when it changes. May be
    /// repeated.
    #[arg(long, value_name = "FILE", required_unless_present = "jwks")]
    key: Vec<PathBuf>,
    /// The URL of an issuer's JSON Web Key Set, or a file with one. May be repeated.
    #[arg(long, value_name = "URL|FILE", value_parser = NonEmpty::new())]
    jwks: Vec<String>,
    /// For those URLs, trust the CA in this file instead of the system's.
    #[arg(long, value_name = "FILE", requires = "jwks")]
    jwks_ca: Option<PathBuf>,
    /// How often those URLs are fetched. A token with an unknown key also causes a fetch.
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u32).range(1..),
          default_value_t = Jwks::DEFAULT_REFRESH.as_secs() as u32)]
    jwks_refresh: u32,
    /// Accept only tokens whose `iss` is exactly this. May be repeated.
    #[arg(long, value_name = "NAME", value_parser = NonEmpty::new())]
    issuer: Vec<String>,
    /// Accept only tokens whose `aud` names this. May be repeated [default: only tokens without `aud`].
    #[arg(long, value_name = "NAME")]
    audience: Vec<String>,
    /// The claim that names the audience, such as client_id or azp [default: aud].
    #[arg(long, value_name = "CLAIM", requires = "audience", value_parser = NonEmpty::new())]
    audience_claim: Option<String>,
    /// How far the issuer's clock may be off, for `nbf`, `iat` and `exp` [default: 60, but none for the `exp` of a
    /// token without `iat`].
    #[arg(long, value_name = "SECONDS")]
    leeway: Option<u32>,
    /// The claim that names the user. Join the names of nested claims with dots [default: sub].
    #[arg(long, value_name = "CLAIM", value_parser = NonEmpty::new())]
    user_claim: Option<String>,
    /// A claim with the rights to read, as a list or separated by spaces. May be repeated [default: the list `read`].
    #[arg(long, value_name = "CLAIM", value_parser = NonEmpty::new())]
    read_claim: Vec<String>,
    /// The same for writing [default: the list `write`].
    #[arg(long, value_name = "CLAIM", value_parser = NonEmpty::new())]
    write_claim: Vec<String>,
    /// A name or prefix that every valid token may read, with claims in braces: 'users/{sub}/'. May be repeated.
    #[arg(long, value_name = "PREFIX")]
    grant_read: Vec<Grant>,
    /// The same for writing.
    #[arg(long, value_name = "PREFIX")]
    grant_write: Vec<Grant>,
}

impl GateArgs {
    pub(crate) fn build(self) -> Outcome<Jwt> {
        let mut gate = Jwt::default()
            .issuers(self.issuer)
            .audiences(self.audience)
            .read_claims(self.read_claim)
            .write_claims(self.write_claim);
        gate = self.audience_claim.into_iter().fold(gate, Jwt::audience_claim);
        gate = self.user_claim.into_iter().fold(gate, Jwt::user_claim);
        gate = self.grant_read.into_iter().fold(gate, Jwt::grant_read);
        gate = self.grant_write.into_iter().fold(gate, Jwt::grant_write);
        if let Some(seconds) = self.leeway {
            gate = gate.leeway(Duration::from_secs(seconds.into()));
        }
        let ca = self.jwks_ca.map(|file| read_pem(&file).map_err(|error| unreadable(&file, "the CA", &error)));
        let ca = ca.transpose()?.map(String::into_bytes);
        for source in self.jwks {
            if source.contains("://") {
                let jwks = Jwks::new(source).refresh(Duration::from_secs(self.jwks_refresh.into()));
                gate = gate.jwks(ca.clone().into_iter().fold(jwks, Jwks::ca))?;
            } else {
                gate = gate.jwks_file(source)?;
            }
        }
        // These come last, since a file without a usable key is an error only if there is no other key.
        Ok(gate.key_files(self.key)?)
    }
}
