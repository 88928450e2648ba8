//! A cold start: connect, look up the color, append once and close.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use flexlog_client::{Client, ClientConnection, Connect, ConnectError, Dialer, Hello};
use flexlog_net::tcp;
use flexlog_protocol::address::split;
use tokio::time::sleep;

use super::client::{Target, Writer};
use super::report::Report;
use super::rig::{NODES, Rig};
use super::{InstancesArgs, System, nats};
use crate::Outcome;
use crate::measure::Spread;
use crate::servers::PATIENCE;
use crate::worker::Worker;

/// The pause after each start, so that two do not share a sync.
const PAUSE: Duration = Duration::from_millis(20);
/// The delay by which round trips are counted. It dwarfs all work, and stays below the client's timeouts.
const ROUND_TRIP: Duration = Duration::from_millis(200);
const SYNCS: &str = "flexlog_syncs_total";

/// Seconds from the beginning of a start.
struct Times {
    acknowledged: f64,
    closed: f64,
}

async fn start(connect: impl Future<Output = Outcome<Writer>>) -> Outcome<Times> {
    let begin = Instant::now();
    let mut writer = connect.await?;
    writer.append(0).await?;
    let acknowledged = begin.elapsed().as_secs_f64();
    writer.close().await;
    let closed = begin.elapsed().as_secs_f64();
    sleep(PAUSE).await;
    Ok(Times { acknowledged, closed })
}

pub(super) async fn measure(args: &InstancesArgs, report: &mut Report) -> Outcome<()> {
    let rig = Rig::start(args, report).await?;
    count_round_trips(&rig.target, report).await?;

    let syncs = if report.system == System::Flexlog { Some(rig.fresh_metric(SYNCS).await?) } else { None };
    let mut starts = Vec::new();
    for index in 0..args.cold_starts {
        starts.push(start(rig.target.connect(index)).await?);
    }
    report.add("ms until acknowledged", Spread::over(&starts, |times| times.acknowledged).median * 1e3);
    report.add("ms until closed", Spread::over(&starts, |times| times.closed).median * 1e3);
    let Some(before) = syncs else { return Ok(()) };
    let after = rig.fresh_metric(SYNCS).await?;
    let count = f64::from(args.cold_starts);

    // On a busy machine even a warm append sometimes takes a second sync, so that is the baseline.
    let mut writer = rig.target.connect(0).await?;
    for index in 0..args.cold_starts {
        writer.append(index).await?;
        sleep(PAUSE).await;
    }
    let warm = rig.fresh_metric(SYNCS).await?.minus(&after).max() / count;
    report.add("syncs of a warm append at a server", warm);
    report.judge("syncs of a cold start at a server", after.minus(&before).max() / count, ..warm + 0.5);
    Ok(())
}

/// Compares direct starts with those behind proxies, which delay only the client's bytes, and not TCP's handshake.
async fn count_round_trips(target: &Target, report: &mut Report) -> Outcome<()> {
    let worker = Worker::idle("proxies")?;
    let (mut proxies, mut detour) = (Vec::new(), Detour::default());
    for address in &target.addresses {
        let proxy = worker.proxy(address.parse()?, ROUND_TRIP)?;
        detour.proxies.insert(address.clone(), proxy.address.to_string());
        proxies.push(proxy);
    }
    let mut addresses = target.addresses.clone();
    let mut starts = Vec::new();
    for index in 1..=3 * NODES as u32 {
        addresses.rotate_left(1);
        let direct = start(target.connect(index)).await?;
        let connect = async {
            match target.system {
                System::Flexlog => Writer::flexlog(Client::builder().dialer(detour.clone()), &addresses).await,
                System::Nats => Ok(Writer::Nats(nats::Connection::open(detour.route(&addresses[0])).await?)),
            }
        };
        let delayed = start(connect).await?;
        starts.push(Times {
            acknowledged: delayed.acknowledged - direct.acknowledged,
            closed: delayed.closed - direct.closed,
        });
    }
    let round_trips = |time: fn(&Times) -> f64| Spread::over(&starts, time).median / ROUND_TRIP.as_secs_f64();
    report.add("round trips until acknowledged", round_trips(|times| times.acknowledged));
    report.judge("round trips until closed", round_trips(|times| times.closed), ..5.5);
    report.add("TCP connections", f64::from(detour.connections.load(Ordering::Relaxed)) / starts.len() as f64);
    Ok(())
}

/// Reaches each server through its proxy, and counts the connections.
#[derive(Clone, Debug, Default)]
struct Detour {
    proxies: BTreeMap<String, String>,
    connections: Arc<AtomicU32>,
}

impl Detour {
    fn route(&self, address: &str) -> &str {
        self.connections.fetch_add(1, Ordering::Relaxed);
        &self.proxies[split(address).0]
    }
}

impl Dialer for Detour {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        Box::new(Connector { detour: self.clone(), address: address.to_owned() })
    }
}

struct Connector {
    detour: Detour,
    address: String,
}

#[async_trait]
impl Connect for Connector {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        tcp::connect_via(&self.address, self.detour.route(&self.address), hello, None, PATIENCE).await
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}
