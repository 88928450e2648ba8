//! Checks the options against a replica's folder before it is opened, so that a wrong one is not taken for damage.
//!
//! SSD files that are absent may be lost, or be in another folder than `--ssd` names. To tell these apart, a replica's
//! folder has a note of the value with which its store was last opened.

use std::path::Path;

use flexlog_protocol::{ReplicaId, disk, small_file};
use flexlog_storage_pm::{OpenError, device, inspect};

use super::ssd_folder;
use crate::error::StartError;
use crate::logging;
use crate::options::{Options, SsdPlace};

const SSD_NOTE: &str = "ssd-option";

fn refusal(folder: &Path, why: &str) -> StartError {
    OpenError::BadOptions { what: folder.display().to_string(), why: format!("{why}. No store was changed") }.into()
}

fn ssd_option(options: &Options) -> String {
    match &options.ssd {
        SsdPlace::Beside => "beside".to_owned(),
        SsdPlace::In(parent) => parent.display().to_string(),
        SsdPlace::Nowhere => "none".to_owned(),
    }
}

fn noted_ssd_option(folder: &Path) -> Option<String> {
    String::from_utf8(small_file::read(&folder.join(SSD_NOTE)).ok()?).ok()
}

/// Checks that the device suits a folder, which need not exist yet.
pub(crate) fn check_device(options: &Options, folder: &Path) -> Result<(), StartError> {
    let existing = folder.ancestors().find(|path| path.is_dir());
    existing.and_then(|path| device::unsuitable(path, options.device)).map_or(Ok(()), |why| Err(refusal(folder, &why)))
}

/// Checks that the options suit a replica's folder. Changes nothing.
pub(crate) fn check(options: &Options, replica: ReplicaId, folder: &Path) -> Result<(), StartError> {
    check_device(options, folder)?;
    let given = ssd_option(options);
    let noted = noted_ssd_option(folder);
    let ssd = ssd_folder(options, replica, folder);
    if noted.as_ref() == Some(&given) || !inspect::lacks_ssd_folder(folder, ssd.as_deref()) {
        return Ok(());
    }
    let before = noted.map_or_else(|| "the same --ssd".to_owned(), |noted| format!("--ssd {noted}"));
    let why = format!(
        "wrong option: its SSD files are not found with --ssd {given} (`ssd` in a topology file). Start with {before} \
         as before. If the files are lost, move this folder away and have the replica replaced"
    );
    Err(refusal(folder, &why))
}

/// Notes the options with which the store in `folder` has opened.
pub(super) fn note_options(options: &Options, folder: &Path) {
    let given = ssd_option(options);
    if noted_ssd_option(folder).as_ref() != Some(&given)
        && let Err(error) = disk::replace(&folder.join(SSD_NOTE), given.as_bytes())
    {
        logging::info!(folder = %folder.display(), %error, "cannot note the value of --ssd; the next start retries");
    }
}
