//! Certificates that are renewed while they are used: the files are looked at before new connections are made, and read again
//! when they have changed. What is not good as a whole, such as a new certificate with the old key, is not taken, and that is
//! logged; connections that are there go on in any case.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::certificate::{Certificate, Moment};
use super::credentials::{CA_FILE, Credentials, Files};

/// Files are not looked at more often than this; tests do not wait for it.
const LOOK_EVERY: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 1 });
/// What was not taken may become good without a change of the files: by a clock that is set.
const TRY_AGAIN: Duration = Duration::from_secs(60);
/// A certificate that is valid for no longer than this is soon to be renewed, in seconds; or for a third of its life, if
/// that is less.
const SOON_SECS: i64 = 30 * 86_400;

/// What tells one state of the files from another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Stamp([Option<[i64; 6]>; 3]);

impl Stamp {
    pub(super) fn of(directory: &Path, name: &str) -> Self {
        let files = Files { directory, name };
        let of = |path: PathBuf| {
            let found = fs::metadata(path).ok()?;
            let (inode, size) = (found.ino().cast_signed(), found.size().cast_signed());
            Some([inode, size, found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec()])
        };
        Self([directory.join(CA_FILE), files.certificate(), files.key()].map(of))
    }
}

/// The files that credentials come from.
pub(super) struct Watched {
    directory: PathBuf,
    name: String,
    found: Mutex<Found>,
}

struct Found {
    looked: Instant,
    stamp: Stamp,
    /// The last that were good.
    good: Credentials,
    /// Why what is there now was not taken, and when that was found.
    fault: Option<(String, Instant)>,
}

impl Watched {
    pub(super) fn new(directory: &Path, name: &str, stamp: Stamp, good: &Credentials) -> Self {
        let found = Found { looked: Instant::now(), stamp, good: good.clone(), fault: None };
        Self { directory: directory.to_owned(), name: name.to_owned(), found: Mutex::new(found) }
    }

    /// The last good credentials, and why what is there now is none.
    fn look(&self) -> (Credentials, Option<String>) {
        // What is in there is whole at any moment.
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        if found.looked.elapsed() >= LOOK_EVERY {
            found.looked = Instant::now();
            let stamp = Stamp::of(&self.directory, &self.name);
            let again = found.fault.as_ref().is_some_and(|(_, since)| since.elapsed() >= TRY_AGAIN);
            if stamp != found.stamp || again {
                found.stamp = stamp;
                self.take(&mut found);
            }
        }
        (found.good.clone(), found.fault.as_ref().map(|(why, _)| why.clone()))
    }

    fn take(&self, found: &mut Found) {
        match Credentials::read(&self.directory, &self.name) {
            Ok(good) => {
                tracing::info!("certificate renewed: {}", good.certificate());
                found.good = good;
                found.fault = None;
            }
            Err(error) => {
                let good = found.good.certificate();
                let why = format!(
                    "the certificate that is there now is not taken: {error}. Until then connections go on with {good}"
                );
                if found.fault.as_ref().is_none_or(|(before, _)| *before != why) {
                    tracing::warn!("{why}");
                }
                found.fault = Some((why, Instant::now()));
            }
        }
    }
}

impl Credentials {
    /// What the files that these were read from hold now, if it is good; else the last that was. Looks at the files once a
    /// second at most.
    #[must_use]
    pub fn current(&self) -> Self {
        match &self.files {
            Some(files) => Self { files: Some(Arc::clone(files)), ..files.look().0 },
            None => self.clone(),
        }
    }

    /// What is to be done about the certificates before they stop connections, human-readable: files that are not taken, and what
    /// [expires soon](Credentials::due).
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let fault = self.files.as_ref().and_then(|files| files.look().1);
        fault.into_iter().chain(self.due()).collect()
    }

    /// The certificates that expire soon and what to do, human-readable.
    #[must_use]
    pub fn due(&self) -> Vec<String> {
        let (current, now) = (self.current(), Moment::now());
        let own = Some(current.certificate()).filter(|own| own.is_due(now));
        let own = own.map(|own| {
            format!("the certificate {own} expires soon: renew it (`flexlog cert issue {} --renew`)", own.name)
        });
        let cas = current.cas().iter().filter(|ca| ca.is_due(now));
        let cas = cas.map(|ca| format!("the CA {ca} expires soon: make another one, and issue all certificates anew"));
        own.into_iter().chain(cas).collect()
    }
}

impl Certificate {
    /// Whether it is time to renew it: for the last 30 days, or the last third of a shorter life.
    #[must_use]
    pub fn is_due(&self, now: Moment) -> bool {
        self.until.0 - now.0 < SOON_SECS.min((self.until.0 - self.from.0) / 3)
    }
}
