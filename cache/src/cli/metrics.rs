//! The monitoring port of a site.

use flexlog_cache::Site;
use flexlog_cache::site::Report;
use flexlog_service::http::metrics;
use flexlog_service::http::server::Server;
use prometheus::{IntGauge, Registry};

use crate::Outcome;

/// A gauge's name, its description, and its value in a report.
type Gauge = (&'static str, &'static str, fn(&Report) -> usize);

const GAUGES: [Gauge; 8] = [
    ("serving", "1 if this process serves caches.", |report| report.unavailable.is_none().into()),
    ("writer", "1 if this process is the site's writer.", |report| report.is_writer.into()),
    ("problems", "Current problems with the log, snapshots and other sites.", |report| report.problems.len()),
    ("connected_caches", "Connected caches.", |report| report.caches),
    ("objects", "Stable objects.", |report| report.objects),
    ("object_bytes", "Memory that counts against --memory.", |report| report.bytes),
    ("unstable_transactions", "Transactions not yet known to be at enough sites.", |report| report.unstable),
    ("open_calls", "Procedure calls without an answer.", |report| report.open_calls),
];

/// Serves `/metrics`, `/health` and `/ready`. All gauges are 0 while the site loads.
pub(crate) async fn serve(address: &str, site: &Site) -> Outcome<Server> {
    let registry = Registry::new_custom(Some("flexlog_cache".to_owned()), None)?;
    let mut gauges = Vec::new();
    for (name, help, value) in GAUGES {
        gauges.push((metrics::register(&registry, IntGauge::new(name, help))?, value));
    }
    let reports = site.reports();
    let gather = move || {
        for (gauge, value) in &gauges {
            gauge.set(reports.borrow().as_ref().map_or(0, value) as i64);
        }
        registry.gather()
    };
    let reports = site.reports();
    let not_ready = move || match &*reports.borrow() {
        Some(report) => report.unavailable.clone(),
        None => Some("it is starting, or has stopped".to_owned()),
    };
    Ok(metrics::serve(address, gather, not_ready).await?)
}
