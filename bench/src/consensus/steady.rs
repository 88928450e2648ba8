//! Whether a healthy cluster keeps its view and its leader under full load.

use std::time::Duration;

use serde_json::json;

use super::load::{Load, OUTSTANDING, attempt};
use super::network::Network;
use super::systems::{FlexLog, System as _};
use super::{ConsensusArgs, DEFAULT_TMPFS, Plan};
use crate::Outcome;
use crate::cluster::Transport;
use crate::measure::{columns, during};

/// The time between two trims and two looks at the shard.
const TURN: Duration = Duration::from_secs(1);

pub(super) fn run(args: &ConsensusArgs, seconds: u64) -> Outcome<()> {
    let plan = Plan::new(args)?;
    let folder = args.disk().or(args.tmpfs()).unwrap_or(DEFAULT_TMPFS);
    let (turns, changes, per_s) = plan.runtime.block_on(async {
        let system = FlexLog::start(folder, Transport::Tcp, &Network::Direct).await?;
        let mut last = system.configuration().await?;
        let (mut turns, mut changes, mut rates) = (0_u32, 0_u32, 0.0);
        for _ in during(Duration::from_secs(seconds)) {
            rates += attempt(&system, &plan.payload, Load::Outstanding(OUTSTANDING), TURN).await?.per_s;
            let before = std::mem::replace(&mut last, system.configuration().await?);
            turns += 1;
            changes += u32::from(before != last);
        }
        Outcome::Ok((turns, changes, rates / f64::from(turns.max(1))))
    })?;
    let object = json!({ "folder": folder, "seconds": seconds, "per_s": per_s, "turns": turns, "changes": changes });
    args.output.tell(&object, || {
        columns([[
            ("folder", folder.to_owned()),
            ("appends/s", format!("{per_s:.0}")),
            ("turns", turns.to_string()),
            ("with a change of view or leader", changes.to_string()),
        ]]);
    })
}
