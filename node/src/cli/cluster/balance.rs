//! `flexlog cluster balance`: what the cluster spreads by load.

use std::time::Duration;

use clap::{Args, ValueEnum};
use flexlog_admin::control::Control;
use flexlog_admin::operation::{Balance, Survey};
use serde_json::json;

use crate::cli::{Common, Stop, amount};

/// Arguments of `flexlog cluster balance`.
#[derive(Args)]
pub(crate) struct BalanceArgs {
    /// What to balance. Omit it to show the current setting.
    what: Option<What>,
    /// The interval over which load is measured.
    #[arg(long, value_name = "TIME", default_value = "60s", requires = "what",
          value_parser = |text: &str| amount::wait(text, 86_400))]
    every: Duration,
    #[command(flatten)]
    common: Common,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum What {
    /// Colors across shards.
    Colors,
    /// Sequencer leaders across the hosts of their standbys.
    Leaders,
    /// Both colors and leaders.
    All,
    /// Disable balancing.
    Off,
}

pub(super) async fn run(args: BalanceArgs) -> Result<(), Stop> {
    let cluster = args.common.operator().await?;
    if let Some(what) = args.what {
        let has = |part| what == part || what == What::All;
        let every_secs = if what == What::Off { 0 } else { args.every.as_secs().max(1) };
        let balance = Balance { colors: has(What::Colors), leaders: has(What::Leaders), every_secs };
        cluster.control::<()>(&Control::Balance(balance)).await?;
    }
    let Balance { colors, leaders, every_secs } = cluster.control::<Survey>(&Control::Survey).await?.balance;
    let line = match (colors, leaders) {
        (false, false) => "nothing is spread by load".to_owned(),
        (true, false) => format!("colors are spread by their load over {every_secs} s"),
        (false, true) => format!("leaders are spread by their load over {every_secs} s"),
        (true, true) => format!("colors and leaders are spread by their load over {every_secs} s"),
    };
    args.common.output().result(&json!({ "colors": colors, "leaders": leaders, "every_secs": every_secs }), [line])
}
