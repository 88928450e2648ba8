//! `flexlog rights`, and the requests to the cluster's processes that all commands for rights share.

#[cfg(feature = "quic")]
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use flexlog_admin::Cluster;
use flexlog_admin::node::has_nodes;
use flexlog_client::{Client, ClientBuilder, Failure, StatusError};
use flexlog_server::access::command::{CallerInfo, Command, Prepared};
use flexlog_server::access::exposure::HttpEndpoint;
use flexlog_server::access::secret;
use flexlog_server::embedded::up::Security;
use flexlog_tree_config::access::{ADMIN, ANYONE, AccessMode, Change, ChangeError, Policy};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::token::Delivery;
use super::{CONNECT_TIMEOUT, Common, Stop, note, role, status};

/// How long one of the cluster's other processes may take to connect.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(2);

/// How `flexlog up` guards its cluster.
#[derive(Args)]
pub(crate) struct SecurityArgs {
    /// The access mode. Required for a non-loopback address, unless access control is already enabled.
    #[arg(long, env = "FLEXLOG_ACCESS", value_enum, value_name = "MODE", ignore_case = true)]
    access: Option<Mode>,
    /// Encrypt connections, with the certificate `root` in this folder: see `flexlog cert`.
    #[cfg(feature = "quic")]
    #[arg(long, value_name = "DIR")]
    certs: Option<PathBuf>,
    /// With --certs: the encrypted transport, which clients detect automatically [default: quic].
    #[cfg(feature = "quic")]
    #[arg(long, value_enum, value_name = "NAME", ignore_case = true, requires = "certs")]
    transport: Option<EncryptedTransport>,
}

#[cfg(feature = "quic")]
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum EncryptedTransport {
    /// TLS over TCP.
    Tls,
    /// QUIC, over UDP.
    Quic,
}

#[cfg(feature = "quic")]
impl EncryptedTransport {
    pub(super) fn with(self, credentials: flexlog_client::Credentials) -> flexlog_server::transport::Transport {
        match self {
            Self::Tls => flexlog_server::transport::Transport::Tls(credentials),
            Self::Quic => flexlog_server::transport::Transport::Quic(credentials),
        }
    }
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Mode {
    /// Enable access control. Create the first token with the node key in the data folder.
    Rights,
    /// Give full access to anyone who can connect, while access control is disabled.
    Open,
}

impl From<Mode> for AccessMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Rights => Self::Rights,
            Mode::Open => Self::Open,
        }
    }
}

impl SecurityArgs {
    pub(super) fn certificates(&self) -> Option<&std::path::Path> {
        #[cfg(feature = "quic")]
        return self.certs.as_deref();
        #[cfg(not(feature = "quic"))]
        None
    }

    pub(super) fn security(&self, http: Option<HttpEndpoint>) -> Result<Security, Stop> {
        let mode = self.access.map(AccessMode::from);
        let security = Security { mode, http, ..Security::default() };
        #[cfg(feature = "quic")]
        if let Some(folder) = &self.certs {
            let credentials = flexlog_client::Credentials::load(&super::absolute(folder), "root")?;
            let transport = self.transport.unwrap_or(EncryptedTransport::Quic).with(credentials);
            return Ok(Security { transport, ..security });
        }
        Ok(security)
    }
}

/// Commands of `flexlog rights`.
#[derive(Subcommand)]
pub(crate) enum RightsCommand {
    /// Enable access control, and print a token for the principal `admin`.
    Enable {
        /// Let anyone read, append and trim until the roles of `anyone` are revoked.
        #[arg(long)]
        keep_open: bool,
        /// Continue even if a process is unreachable. It must run this version when it returns.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        delivery: Delivery,
        #[command(flatten)]
        common: Common,
    },
    /// Disable access control: anyone who can connect has full access. Tokens, roles and limits are kept.
    Disable(Common),
    /// Show whether access control is enabled, and your principal and roles.
    Show(Common),
}

pub(crate) async fn run(command: RightsCommand) -> Result<(), Stop> {
    match command {
        RightsCommand::Enable { keep_open, force, delivery, common } => {
            enable(&common, &delivery, keep_open, force).await
        }
        RightsCommand::Disable(common) => {
            let version = change(&common, Change::Disable).await?;
            common.output().result(&json!({ "rights": false, "version": version }), ["rights are off".to_owned()])
        }
        RightsCommand::Show(common) => {
            let CallerInfo { is_on, principal, roles } = ask(&common.connect().await?, &Command::Show).await?;
            let rows = role::rows(roles);
            let mut lines = vec![match is_on {
                true => format!("rights are on, and you are '{}'", principal.escape_debug()),
                false => "rights are off: everybody who can connect may do everything".to_owned(),
            }];
            lines.extend(rows.iter().map(|row| format!("  {} on {}", row.roles_text(), row.scope)));
            let roles: Vec<_> = rows.iter().map(role::Row::json).collect();
            common.output().result(&json!({ "rights": is_on, "principal": principal, "roles": roles }), lines)
        }
    }
}

async fn enable(common: &Common, delivery: &Delivery, keep_open: bool, force: bool) -> Result<(), Stop> {
    let client = common.connect().await?;
    if ask::<CallerInfo>(&client, &Command::Show).await?.is_on {
        return Err(ChangeError::On.into());
    }
    let processes = Processes::of(&client).await?;
    let own: Prepared = ask(&client, &Command::Prepare).await?;
    for (name, prepared) in processes.ask::<Prepared>(common.builder(OTHERS_TIMEOUT)?, Command::Prepare).await? {
        let why = match prepared {
            Ok(other) if other.fingerprint == own.fingerprint => continue,
            Ok(_) if has_nodes(&client.status().await?.tree) => format!(
                "'{name}' and '{}' share no secret: restart all nodes with the same --secret-file",
                processes.own
            ),
            Ok(other) => format!(
                "'{name}' has another node key: copy {} of '{}' over its {}",
                own.key_file, processes.own, other.key_file
            ),
            Err(Silence::Away(_)) if force => continue,
            Err(Silence::Away(why)) => format!("'{name}' does not answer ({why}): start it, or give --force"),
            Err(Silence::Refused(why)) => format!("'{name}' is not ready: {why}"),
        };
        return Err(Stop::Failed(format!("rights stay off, as {why}")));
    }
    // The operator has the token before it is needed.
    let token = secret::new_token()?;
    delivery.deliver(common, &token, ADMIN).map_err(|stop| match stop {
        Stop::OutputClosed => {
            Stop::Failed("rights stay off, because the token could not be printed: save it with --out FILE".to_owned())
        }
        other => other,
    })?;
    let admin = common.builder(CONNECT_TIMEOUT)?.token(&token).connect(&common.address.cluster).await?;
    let enable = Change::Enable { token: Some(secret::hash(token.as_bytes())), keep_open };
    processes.confirm(common, ask(&admin, &Command::Change(enable)).await?).await?;
    note(&format!(
        "rights are on. Keep this token of '{ADMIN}', and give it as FLEXLOG_TOKEN. If it is lost, `flexlog token create {ADMIN} \
         --token-file {}` makes another",
        own.key_file
    ));
    if keep_open {
        note(&format!("everybody may still use all colors, until `flexlog role revoke {ANYONE} read,append,trim '*'`"));
    }
    Ok(())
}

/// Why a process has not replied.
pub(super) enum Silence {
    Away(String),
    Refused(String),
}

impl Silence {
    pub(super) fn into_text(self) -> String {
        let (Self::Away(why) | Self::Refused(why)) = self;
        why
    }
}

async fn try_ask<T: DeserializeOwned>(client: &Client, command: &Command) -> Result<T, Silence> {
    let (address, command) = (client.address(), json!(command).to_string());
    match client.administer(command.into()).await {
        Ok(reply) => serde_json::from_slice(&reply).map_err(|error| {
            Silence::Refused(format!("cannot decode the reply of {address} ({error}): update this program"))
        }),
        Err(StatusError::Failed { why: Failure::NoSuchColor(_), .. }) => {
            Err(Silence::Refused(format!("the program at {address} does not support rights: update it")))
        }
        Err(StatusError::Failed { why, .. }) => Err(Silence::Refused(why.to_string())),
        Err(StatusError::NoAnswer { source }) => Err(Silence::Away(source.to_string())),
        Err(error) => Err(Silence::Away(error.to_string())),
    }
}

/// The reply of the process that `client` is connected to.
pub(super) async fn ask<T: DeserializeOwned>(client: &Client, command: &Command) -> Result<T, Stop> {
    try_ask(client, command).await.map_err(|silence| Stop::Failed(silence.into_text()))
}

pub(super) async fn policy(common: &Common) -> Result<Policy, Stop> {
    let policy: Policy = ask(&common.connect().await?, &Command::Policy).await?;
    if !policy.is_on {
        note("rights are off, so these settings have no effect: `flexlog rights enable` turns them on");
    }
    Ok(policy)
}

/// Makes a change, and waits until every process enforces it. Returns the policy's version.
pub(super) async fn change(common: &Common, change: Change) -> Result<u64, Stop> {
    let client = common.connect().await?;
    // A node of 0.1.3 would refuse an exact name without saying why.
    if change.check_level(0).is_err()
        && let Ok(levels) = Cluster::new(client.clone(), Client::builder()).levels().await
    {
        change.check_level(levels.program)?;
    }
    // List them first, since the change may revoke this command's own rights.
    let processes = Processes::of(&client).await;
    let was_missing = version_if_missing(&client, &change).await.is_some();
    let version = match ask(&client, &Command::Change(change.clone())).await {
        // A removal is refused if it was resent after it had succeeded.
        Err(refusal) if !was_missing => version_if_missing(&client, &change).await.ok_or(refusal)?,
        outcome => outcome?,
    };
    match processes {
        Ok(processes) => processes.confirm(common, version).await?,
        Err(_) => note("cannot confirm that the other processes have applied this change: see `flexlog status`"),
    }
    Ok(version)
}

/// The policy's version, if the change removes something that the policy does not have.
async fn version_if_missing(client: &Client, change: &Change) -> Option<u64> {
    use Change::{RemoveLimit, Revoke, RevokeToken, RevokeTokensOf};
    if !matches!(change, RevokeToken(_) | RevokeTokensOf(_) | Revoke { .. } | RemoveLimit(_)) {
        return None;
    }
    let policy: Policy = ask(client, &Command::Policy).await.ok()?;
    matches!(policy.changed(change, 0), Err(ChangeError::Missing { .. })).then_some(policy.version)
}

/// The processes of a cluster.
pub(super) struct Processes {
    /// The name of the one that was asked.
    own: String,
    /// By name and address.
    others: Vec<(String, String)>,
    cluster: flexlog_client::ClusterId,
}

impl Processes {
    pub(super) async fn of(client: &Client) -> Result<Self, Stop> {
        let status = client.status().await?;
        let others = if has_nodes(&status.tree) {
            // The servers of a node share its policy, key and audit log.
            let nodes = Cluster::new(client.clone(), Client::builder()).nodes().await?.unwrap_or_default().nodes;
            nodes.into_iter().filter(|node| node.name != status.process).map(|node| (node.name, node.address)).collect()
        } else {
            status::others(&status)
        };
        Ok(Self { others, own: status.process, cluster: client.cluster() })
    }

    /// Asks all others at once.
    pub(super) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        builder: ClientBuilder,
        command: Command,
    ) -> Result<Vec<(String, Result<T, Silence>)>, Stop> {
        let ask = |(name, address): (String, String)| {
            let (builder, command) = (builder.clone().cluster(self.cluster), command.clone());
            tokio::spawn(async move {
                match builder.connect(address).await {
                    Ok(client) => (name, try_ask(&client, &command).await),
                    Err(error) => (name, Err(Silence::Away(error.to_string()))),
                }
            })
        };
        let mut replies = Vec::new();
        for task in self.others.iter().cloned().map(ask).collect::<Vec<_>>() {
            replies.push(task.await?);
        }
        Ok(replies)
    }

    /// Waits until all enforce this version of the policy, and names those that do not.
    async fn confirm(&self, common: &Common, version: u64) -> Result<(), Stop> {
        let nobody = common.builder(OTHERS_TIMEOUT)?.token("");
        for (name, reply) in self.ask::<u64>(nobody, Command::Await(version)).await? {
            let why = match reply {
                Ok(known) if known >= version => continue,
                Ok(_) => "it has not received the change".to_owned(),
                Err(silence) => silence.into_text(),
            };
            note(&format!("'{name}' may enforce the previous rights until it reaches the metadata: {why}"));
        }
        Ok(())
    }
}

/// Rows as lines, their columns aligned, below a line of titles. Nothing where there are no rows.
fn table<const N: usize>(titles: [&str; N], rows: Vec<[String; N]>) -> Vec<String> {
    let titles = (!rows.is_empty()).then(|| titles.map(str::to_owned));
    let rows: Vec<_> = titles.into_iter().chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |row: &[String; N]| {
        let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

/// Prints a list: one object a line, or a [`table`].
pub(super) fn list<const N: usize>(
    common: &Common,
    titles: [&str; N],
    items: impl Iterator<Item = (serde_json::Value, [String; N])>,
) -> Result<(), Stop> {
    let ((objects, rows), mut output): ((Vec<_>, Vec<_>), _) = (items.unzip(), common.output());
    match output.is_json() {
        true => objects.iter().try_for_each(|object| output.object(object))?,
        false => output.lines(table(titles, rows))?,
    }
    output.flush()
}
