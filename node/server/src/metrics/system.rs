//! The process's resource usage, under the names that Prometheus' own client libraries use.

use std::fs;
use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::export::Families;

/// The time of the first call, in seconds since 1970. That is when the process starts serving HTTP.
pub(super) fn start_time() -> f64 {
    static STARTED: OnceLock<f64> = OnceLock::new();
    *STARTED.get_or_init(|| SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64())
}

/// Adds the resource metrics, omitting those that the system does not report.
pub(super) fn export(families: &mut Families) {
    let mut out = families.with(&[]);
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    out.counter("process_cpu_seconds_total", "Processor time used.", cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9);
    out.gauge("process_start_time_seconds", "When the process started, since 1970.", start_time());
    let statm = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    if let Some(pages) = statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()) {
        let bytes = pages * rustix::param::page_size() as u64;
        out.gauge("process_resident_memory_bytes", "Resident memory, mapped areas included.", bytes);
    }
    if let Ok(files) = fs::read_dir("/proc/self/fd") {
        out.gauge("process_open_fds", "Open file descriptors.", files.count() as u64);
    }
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        out.gauge("process_max_fds", "The limit of open file descriptors.", limit);
    }
}
