//! Makes a server's existing files private at its start. They may have been copied, or created by an older release.

use std::path::Path;

use flexlog_protocol::disk::private;

use crate::logging;

/// Tightens a file or folder that is wholly the server's own.
pub(crate) fn tighten(path: &Path) {
    if let Err(error) = private::tighten(path) {
        logging::warn!("{error}");
    }
}

/// Tightens the server's entries in the folder that `--dir` names.
pub(crate) fn tighten_data_folder(folder: &Path) {
    if let Err(error) = private::tighten_entries(folder, is_own) {
        logging::warn!("{error}");
    }
}

/// Whether a server creates an entry of this name in its data folder.
fn is_own(name: &str) -> bool {
    let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
    let without_number = stem.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok());
    match (without_number.map_or(stem, |(kind, _)| kind), extension.trim_end_matches(".new")) {
        ("audit" | "replica", "")
        | ("compaction", "json")
        | ("metadata", "" | "new" | "recovered" | "refused")
        | ("node", "json" | "key" | "lock")
        | ("retention", "clock" | "journal" | "json")
        | ("diverged-metadata" | "diverged-replica", _) => true,
        _ => name.starts_with("metadata.before-recovery-"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_users_files_are_not_the_servers_own() {
        for name in ["replica-12", "metadata", "retention-2.json.new", "node.json", "diverged-replica-1.2"] {
            assert!(is_own(name), "{name}");
        }
        for name in ["metadata.json", "node_modules", "replica-notes", "audit.txt", "lost+found", ".git"] {
            assert!(!is_own(name), "{name}");
        }
    }
}
