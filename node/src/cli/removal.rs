//! Confirms a removal from a cluster.

use std::io::{self, IsTerminal as _, Write as _};

use super::{Stop, terminal};

/// Confirms what a topology file removes.
pub(super) async fn confirm(consequence: &str) -> Result<(), Stop> {
    confirm_or(consequence, "check that this is the cluster's current file, and confirm with --yes").await
}

/// Asks on a terminal, after naming the `consequence`. Fails with `advice` on a refusal, or without a terminal.
pub(super) async fn confirm_or(consequence: &str, advice: &str) -> Result<(), Stop> {
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        write!(io::stderr(), "{}", terminal::remark(&format!("{consequence}. Continue? [y/N] ")))?;
        let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose()).await??;
        if matches!(answer.unwrap_or_default().trim().to_lowercase().as_str(), "y" | "yes") {
            return Ok(());
        }
    }
    Err(Stop::Failed(format!("nothing was changed: {advice}")))
}
