//! The background jobs of all processes, as text and as JSON.

use flexlog_protocol::api::JobStatus;
use serde_json::{Value, json};

use super::report::Report;
use super::text::{Lines, add, style_of};
use crate::cli::terminal::PLAIN;

pub(super) fn json(job: &JobStatus) -> Value {
    let seconds = |micros: Option<u64>| micros.map(|micros| micros as f64 / 1e6);
    json!({
        "name": job.name,
        "success_ago_s": seconds(job.success_ago_micros),
        "error_ago_s": seconds(job.error_ago_micros),
        "error": Some(&job.error).filter(|error| !error.is_empty()),
        "failures": job.failures,
    })
}

pub(super) fn text(report: &Report) -> Lines {
    let ago = |micros: u64| format!("{} s ago", micros / 1_000_000);
    let mut lines = Lines::new();
    for process in &report.processes {
        let Some(status) = process.status().filter(|status| !status.jobs.is_empty()) else { continue };
        lines.extend([(PLAIN, String::new()), (PLAIN, format!("jobs of {}", process.name))]);
        for job in &status.jobs {
            let mut words = job
                .success_ago_micros
                .map_or("has not succeeded yet".to_owned(), |it| format!("succeeded {}", ago(it)));
            if let Some(micros) = job.error_ago_micros {
                let colon = if job.error.is_empty() { "" } else { ": " };
                words += &format!("; failed {}{colon}{}", ago(micros), job.error);
            }
            add(style_of(job.failures == 0), &format!("  {:19}", job.name), &words, &mut lines);
        }
    }
    lines
}
