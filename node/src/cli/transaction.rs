//! `flexlog transaction`: the transactions of Kafka's producers.

use std::time::Duration;

use clap::Subcommand;
use flexlog_kafka::{TransactionInfo, abort_transaction, list_transactions};
use serde_json::json;

use super::{Common, Stop, rights};

/// How long an abort waits for a node to remove the records.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Commands of `flexlog transaction`.
#[derive(Subcommand)]
pub(crate) enum TransactionCommand {
    /// List the transactions that are open or ending, oldest first.
    #[command(alias = "ls")]
    List {
        /// Also list the transactional ids that have none.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        common: Common,
    },
    /// Show a transactional id, with the partitions and groups of its transaction.
    Describe {
        /// The producer's transactional.id.
        id: String,
        #[command(flatten)]
        common: Common,
    },
    /// Abort an open transaction. Its producer must then be started again.
    Abort {
        /// The producer's transactional.id.
        id: String,
        #[command(flatten)]
        common: Common,
    },
}

fn seconds(millis: Option<u64>) -> String {
    millis.map_or_else(|| "-".to_owned(), |millis| format!("{} s", millis / 1000))
}

/// Clients choose these names, so they may have control characters.
fn printable(name: &str) -> String {
    name.escape_debug().to_string()
}

async fn list(common: &Common) -> Result<Vec<TransactionInfo>, Stop> {
    list_transactions(common.operator().await?.client()).await.map_err(Stop::Failed)
}

pub(crate) async fn run(command: TransactionCommand) -> Result<(), Stop> {
    match command {
        TransactionCommand::List { all, common } => {
            let mut listed = list(&common).await?;
            listed.retain(|it| all || it.open_ms.is_some());
            listed.sort_by_key(|it| std::cmp::Reverse(it.open_ms));
            let items = listed.iter().map(|it| {
                let (timeout, partitions) = (seconds(Some(it.timeout_ms as u64)), it.colors.len().to_string());
                (json!(it), [printable(&it.id), it.state.to_owned(), seconds(it.open_ms), timeout, partitions])
            });
            rights::list(&common, ["ID", "STATE", "OPEN", "TIMEOUT", "PARTITIONS"], items)
        }
        TransactionCommand::Describe { id, common } => {
            let Some(it) = list(&common).await?.into_iter().find(|it| it.id == id) else {
                let why = format!("there is no transactional id '{id}': see `flexlog transaction list --all`");
                return Err(Stop::Failed(why));
            };
            let fields = [
                ("state", it.state.to_owned()),
                ("open", seconds(it.open_ms)),
                ("timeout", seconds(Some(it.timeout_ms as u64))),
                ("producer", format!("{}, epoch {}", it.producer, it.epoch)),
                ("owner", it.owner.clone()),
                ("partitions", it.colors.join(", ")),
                ("groups", it.groups.join(", ")),
            ];
            let lines = fields.into_iter().filter(|(_, text)| !text.is_empty());
            common.output().result(&json!(it), lines.map(|(name, text)| format!("{name:12}{}", printable(&text))))
        }
        TransactionCommand::Abort { id, common } => {
            let cluster = common.operator().await?;
            if !abort_transaction(cluster.client(), &id, ABORT_TIMEOUT).await.map_err(Stop::Failed)? {
                return Err(Stop::Failed(format!(
                    "the transaction of '{id}' is aborted, but readers wait until a node with --kafka has removed its \
                     records: see `flexlog status`"
                )));
            }
            common
                .output()
                .result(&json!({ "id": id, "aborted": true }), [format!("aborted the transaction of '{id}'")])
        }
    }
}
