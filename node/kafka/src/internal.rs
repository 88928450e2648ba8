//! The colors in which gateways keep their shared state.

use flexlog_client::{Client, ColorSpec, Labels, Log};

use crate::error::{Error, Result};

pub(crate) const BROKERS: &str = "kafka.brokers";
pub(crate) const GROUPS: &str = flexlog_protocol::topic::GROUPS_COLOR;
pub(crate) const UNSAVED_OFFSETS: &str = "kafka.unsaved-offsets";
/// Marks such a color, and gives the format of its records.
const LABEL: &str = "kafka.internal";
const FORMAT: &str = "1";

pub(crate) fn is_internal(labels: &Labels) -> bool {
    labels.contains_key(LABEL)
}

/// The settings for creating one of these colors.
pub(crate) fn spec(name: &str) -> ColorSpec {
    ColorSpec::new(name).label(LABEL, FORMAT)
}

/// Opens one of these colors if it exists. Gateways trim them, so another color of that name is left alone.
pub(crate) async fn open(client: &Client, name: &str) -> Result<Option<Log>> {
    let log = match client.existing_color(name).await {
        Err(error) if error.is_no_such_color() => return Ok(None),
        log => log?,
    };
    let why = match log.labels().await?.get(LABEL).map(String::as_str) {
        Some(FORMAT) => return Ok(Some(log)),
        Some(format) => {
            format!("the color '{name}' has format {format}, this program reads {FORMAT}; use a newer flexlog")
        }
        None => format!("the Kafka gateway needs the name of the color '{name}': back that color up, and delete it"),
    };
    tracing::error!("{why}");
    Err(Error::unavailable(why))
}

/// Opens one of these colors, and creates it if necessary.
pub(crate) async fn create(client: &Client, spec: ColorSpec) -> Result<Log> {
    let name = spec.name.clone();
    loop {
        if let Some(log) = open(client, &name).await? {
            return Ok(log);
        }
        client.ensure_color(spec.clone()).await?;
    }
}
