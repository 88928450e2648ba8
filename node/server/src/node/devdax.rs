//! Assigns the devices of `--devdax` to a node's replicas, which placement adds and removes.
//!
//! The only record of an assignment is the link `area` in the replica's folder. A device is free if no folder links to
//! it and all its bytes are zero, so data of unknown origin is never overwritten.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use flexlog_protocol::{disk, limits};
use flexlog_storage_pm::device::dax::{self, Devdax};
use parking_lot::Mutex;

use crate::error::StartError;
use crate::logging;
use crate::rollback::is_missing;

const AREA: &str = "area";

/// Held while a device is chosen or zeroed, since each replica opens on its own thread.
static CHOOSING: Mutex<()> = Mutex::new(());

/// Refuses devices that cannot hold an area.
pub(super) fn check(devices: &[PathBuf], segment_bytes: u64) -> Result<(), StartError> {
    let min_bytes = limits::AREA_HEAD_BYTES + limits::MIN_AREA_SEGMENTS * segment_bytes;
    for path in devices {
        let why = match Devdax::at(path) {
            None => "is not a devdax device: name one such as /dev/dax0.0, or use --dir for a file system".to_owned(),
            Some(device) if device.bytes < min_bytes => {
                format!("has {} bytes, but an area needs {min_bytes}: use a larger device", device.bytes)
            }
            Some(_) => match fs::File::options().read(true).write(true).open(path) {
                Ok(_) => continue,
                Err(error) => format!("cannot be opened: {error}. Make it writable for this user"),
            },
        };
        return Err(StartError::Topology(format!("--devdax {} {why}", path.display())));
    }
    Ok(())
}

/// Links a free device, if any, into the `folder` of a replica that has no area yet. `data` is the node's folder.
pub(super) fn assign(devices: &[PathBuf], data: &Path, folder: &Path) -> io::Result<()> {
    if devices.is_empty() || !is_missing(&folder.join(AREA)) {
        return Ok(());
    }
    let _choosing = CHOOSING.lock();
    let mut taken = Vec::new();
    for entry in fs::read_dir(data)? {
        taken.extend(Devdax::at(&entry?.path().join(AREA)));
    }
    for path in devices {
        if Devdax::at(path).is_none_or(|device| taken.contains(&device)) {
            continue;
        }
        if dax::is_zeroed(path)? {
            disk::make_folder(folder)?;
            symlink(path, folder.join(AREA))?;
            return disk::sync_folder(folder);
        }
        logging::warn!(
            device = %path.display(),
            "skipping a devdax device with unknown data; if nothing needs that, zero it with `daxio -z -o DEVICE`"
        );
    }
    Ok(())
}

/// Zeroes the device of a retired replica before its folder is deleted. `is_own` says whether the store there is known
/// to be that replica's; any other is left as it is.
///
/// This does not resume after a crash: the store's identity is gone by then, and a reboot may have given the device's
/// name to another. [`assign`] reports the device as having unknown data.
pub(super) fn release(devices: &[PathBuf], folder: &Path, is_own: bool) -> io::Result<()> {
    if !is_own {
        return Ok(());
    }
    let link = folder.join(AREA);
    let Some(own) = Devdax::at(&link) else { return Ok(()) };
    let Some(path) = devices.iter().find(|path| Devdax::at(path).as_ref() == Some(&own)) else { return Ok(()) };
    let _choosing = CHOOSING.lock();
    // The link must not return after a crash once another replica has the device.
    fs::remove_file(&link)?;
    disk::sync_folder(folder)?;
    dax::zero(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_refused_as_a_device() {
        let folder = tempfile::tempdir().unwrap();
        let error = check(&[folder.path().to_owned()], 8 << 20).unwrap_err().to_string();
        assert!(error.contains("is not a devdax device") && error.contains("--dir"), "{error}");
    }
}
