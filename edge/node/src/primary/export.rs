//! Streams one snapshot of a domain to a command.

use std::time::Duration;

use flexlog_edge::admin::{self, Entry};
use flexlog_edge::system::Code;

use super::domain::Domain;
use crate::net::{AcceptedConnection, ExportPart, Frame, FromPrimary, Selection, entry_bytes};

const PART_BYTES: usize = 512 << 10;
/// A command that reads nothing for this long loses its snapshot, which may hold as much memory as the domain.
const SEND_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the connection's last message.
pub(super) async fn send(
    domain: &Domain,
    selection: Selection,
    connection: &mut AcceptedConnection,
) -> Result<FromPrimary, String> {
    let Ok(_permit) = domain.node.exports.try_acquire() else {
        return Err(format!("{} exports are running: try again when one has ended", super::MAX_EXPORTS));
    };
    let Some(data) = domain.snapshot().await else { return Ok(domain.redirect()) };
    if selection == Selection::Everything {
        if admin::is_importing(&data) {
            return Err("the domain is being imported: run `flexlog-edge import` again to finish".to_owned());
        }
        if let Some(code) = Code::in_data(&data) {
            let module = code.module(&data).ok_or("the domain's module lacks parts: deploy it again")?;
            send_part(connection, ExportPart::Module { fuel: code.fuel, bytes: module.into() }).await?;
        }
    }
    let mut entries = Vec::new();
    let mut bytes = 0;
    for entry in admin::entries(&data) {
        tokio::task::consume_budget().await;
        if selection == Selection::Everything || matches!(entry, Entry::Alarm { .. }) {
            bytes += entry_bytes(&entry);
            entries.push(entry);
        }
        if bytes >= PART_BYTES {
            send_part(connection, ExportPart::Entries(std::mem::take(&mut entries))).await?;
            bytes = 0;
        }
    }
    send_part(connection, ExportPart::Entries(entries)).await?;
    Ok(FromPrimary::Export(ExportPart::End))
}

async fn send_part(connection: &mut AcceptedConnection, part: ExportPart) -> Result<(), String> {
    let mut frames = vec![Frame(FromPrimary::Export(part))];
    match tokio::time::timeout(SEND_TIMEOUT, connection.sender.send(&mut frames)).await {
        Ok(sent) => sent.map_err(|error| error.to_string()),
        Err(_) => Err("the output was not read for five minutes: write it to a file".to_owned()),
    }
}
