//! Logging and span export of a server process.

use flexlog_server::telemetry::Exporter;
pub(super) use flexlog_service::logging::LogArgs;

/// Starts logging, and the export of spans if the environment asks for it. The export lasts while the result lives.
#[must_use]
pub(super) fn start(args: &LogArgs) -> Option<Exporter> {
    args.init("flexlog", "warn");
    Exporter::start().unwrap_or_else(|why| {
        tracing::warn!("span export is off: {why}");
        None
    })
}
