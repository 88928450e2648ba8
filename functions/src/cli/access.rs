//! The options of `serve` for authentication, traces and shutdown.

use std::time::Duration;

use clap::Args;
use flexlog_client::ConnectError;
use flexlog_functions::Worker;
use flexlog_service::connect::{CLUSTER_VARIABLE, CONNECT_TIMEOUT, CredentialArgs, parse_addresses, wait_for_log};
use flexlog_service::exposure::ExposureArgs;
use flexlog_text::amount;

use crate::Outcome;

#[derive(Args)]
pub(crate) struct AccessArgs {
    /// Require a token of the cluster from callers and operators. With --data, name a cluster that only checks the
    /// tokens [default: --cluster, else FLEXLOG_CLUSTER].
    #[arg(long, value_name = "CLUSTER", value_parser = parse_addresses)]
    auth: Option<Option<String>>,
    #[command(flatten)]
    exposure: ExposureArgs,
    /// Export a span for each call to this OpenTelemetry collector by OTLP/HTTP, such as http://127.0.0.1:4318.
    #[arg(long, value_name = "URL")]
    otlp: Option<String>,
    /// How long running effects may continue after SIGTERM or Ctrl-C [default: 25s].
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    drain: Option<Duration>,
    /// How long a caller waits for a missing worker or an unreachable handler before it gets 503 [default: 15s].
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    blocked_timeout: Option<Duration>,
}

fn parse_time(text: &str) -> Result<Duration, String> {
    if matches!(text, "0" | "0s") {
        return Ok(Duration::ZERO);
    }
    amount::seconds(text).map(|seconds| Duration::from_secs(seconds.get()))
}

impl AccessArgs {
    /// `cluster` and `credentials` are the options for connecting to the log.
    pub async fn apply(
        &self,
        mut worker: Worker,
        cluster: Option<&str>,
        credentials: &CredentialArgs,
    ) -> Outcome<Worker> {
        if let Some(named) = &self.auth {
            let variable = || parse_addresses(&std::env::var(CLUSTER_VARIABLE).ok()?).ok();
            let addresses = named.as_deref().or(cluster).map(str::to_owned).or_else(variable).ok_or(
                "--auth needs a cluster to check tokens, and a local worker's own log has none: start one with \
                 `flexlog up`, run `flexlog rights enable`, and write --auth HOST:PORT",
            )?;
            let builder = credentials.builder(CONNECT_TIMEOUT)?;
            // A refusal shows that the cluster is up, too. The worker's start reports it if it matters.
            _ = wait_for_log(|| builder.clone().connect(&addresses), ConnectError::is_retryable).await;
            worker = worker.require_tokens(builder, &addresses);
        }
        if self.exposure.is_open() {
            worker = worker.open_access();
        }
        if let Some(url) = &self.otlp {
            worker = worker.export_traces(url);
        }
        if let Some(timeout) = self.drain {
            worker = worker.drain_timeout(timeout);
        }
        if let Some(timeout) = self.blocked_timeout {
            worker = worker.blocked_timeout(timeout);
        }
        Ok(worker)
    }
}
