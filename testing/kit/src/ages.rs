//! Makes records older, since no test can wait for a day.

use std::time::Duration;

use flexlog_client::Client;
use flexlog_protocol::ages::Age;
use flexlog_protocol::api::Answer;
use flexlog_protocol::transfer::{Ask, Command};

use crate::wait::eventually;

/// Raises the age of all present records of a color to at least `age`.
///
/// # Panics
/// A request fails.
pub async fn make_old(client: &Client, color: &str, age: Duration) {
    let end = client.existing_color(color).await.unwrap().tail().await.unwrap();
    let info = client.color_info(color).await.unwrap();
    for shard in &info.shards {
        let command = Command::SetAges { color: info.color, ages: vec![Age { end, millis: age.as_millis() as u64 }] };
        eventually("the leader keeps time", async || {
            matches!(
                client.ask_shard(shard.shard, Ask::Command(command.clone())).await,
                Ok(Answer::Noted { commit: true, .. })
            )
        })
        .await;
    }
}
