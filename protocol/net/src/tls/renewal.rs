//! Reloads renewed certificates. The files are checked for changes before new connections are made. An inconsistent
//! set, such as a new certificate with the old key, is logged and ignored. Existing connections are never affected.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::certificate::{Certificate, Moment};
use super::credentials::{Credentials, CredentialsError, Files};
use crate::watcher::{Check, Watcher};

/// The minimum interval between checks of the files; zero in tests.
const CHECK_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 1 });
/// Rejected files are retried at this interval, since a clock adjustment can make them valid.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// A certificate is due for renewal this many seconds before it expires, or for the last third of its lifetime if that
/// is shorter.
const RENEWAL_WINDOW_SECS: i64 = 30 * 86_400;
/// Its renewal is urgent for this many seconds, or for the last tenth of its lifetime if that is shorter.
const URGENT_WINDOW_SECS: i64 = 7 * 86_400;

/// The files that credentials come from.
pub(super) struct Watched {
    files: Files,
    found: Mutex<WatchState>,
}

struct WatchState {
    watcher: Watcher,
    /// The last valid credentials.
    valid: Credentials,
    /// The reason why the current files were rejected, and when.
    fault: Option<(String, Instant)>,
}

impl Watched {
    /// Loads credentials that follow their files.
    pub(super) fn load(files: Files) -> Result<Credentials, CredentialsError> {
        let watcher = Watcher::new(&[&files.ca, &files.certificate, &files.key], CHECK_INTERVAL);
        let valid = Credentials::read(&files)?;
        let found = Mutex::new(WatchState { watcher, valid: valid.clone(), fault: None });
        Ok(Credentials { files: Some(Arc::new(Self { files, found })), ..valid })
    }

    /// Returns the last valid credentials and, if the current files were rejected, the reason.
    fn refresh(&self) -> (Credentials, Option<String>) {
        let mut found = self.found.lock();
        let is_retry_due = found.fault.as_ref().is_some_and(|(_, since)| since.elapsed() >= RETRY_INTERVAL);
        if found.watcher.check(Instant::now()) == Check::Changed || is_retry_due {
            self.reload(&mut found);
        }
        (found.valid.clone(), found.fault.as_ref().map(|(why, _)| why.clone()))
    }

    fn reload(&self, found: &mut WatchState) {
        match Credentials::read(&self.files) {
            Ok(valid) => {
                tracing::info!("certificate renewed: {}", valid.certificate());
                found.valid = valid;
                found.fault = None;
            }
            Err(error) => {
                let valid = found.valid.certificate();
                let why =
                    format!("the new certificate is rejected: {error}. Until that is fixed, connections use {valid}");
                if found.fault.as_ref().is_none_or(|(before, _)| *before != why) {
                    tracing::warn!("{why}");
                }
                found.fault = Some((why, Instant::now()));
            }
        }
    }
}

impl Credentials {
    /// Returns the latest valid credentials from the files. Checks the files at most once a second.
    #[must_use]
    pub fn current(&self) -> Self {
        match &self.files {
            Some(files) => Self { files: Some(Arc::clone(files)), ..files.refresh().0 },
            None => self.clone(),
        }
    }

    /// Returns human-readable warnings about rejected files and certificates that [expire soon](Credentials::due).
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let fault = self.files.as_ref().and_then(|files| files.refresh().1);
        fault.into_iter().chain(self.due()).collect()
    }

    /// Returns whether the certificate or its CA is in its last days.
    #[doc(hidden)]
    #[must_use]
    pub fn is_expiring(&self) -> bool {
        let current = self.current();
        let now = Moment::now();
        let is_urgent = |it: &Certificate| it.until.0 - now.0 < URGENT_WINDOW_SECS.min((it.until.0 - it.from.0) / 10);
        let own = current.certificate();
        // A bundle keeps its old roots after a rotation, and an intermediate CA hides which root is in use.
        let has_issuer = current.cas().iter().any(|ca| ca.name == own.issuer);
        is_urgent(own) || current.cas().iter().filter(|ca| !has_issuer || ca.name == own.issuer).all(is_urgent)
    }

    /// Returns a warning with a next step for each certificate that expires soon.
    #[must_use]
    pub fn due(&self) -> Vec<String> {
        let current = self.current();
        let now = Moment::now();
        let is_foreign = self.files.as_ref().is_some_and(|watched| watched.files.is_foreign());
        // Other CAs often renew automatically when a third of the lifetime is left, so allow them time for that.
        let is_due = |own: &&Certificate| {
            own.is_due(now) && (!is_foreign || own.until.0 - now.0 < (own.until.0 - own.from.0) / 4)
        };
        let own = Some(current.certificate()).filter(is_due).map(|own| {
            let command = format!("`flexlog cert issue {} --renew`", own.name);
            let how = if is_foreign { format!("with its CA; for FlexLog's own, {command}") } else { command };
            format!("the certificate {own} expires soon: renew it ({how})")
        });
        let cas = current.cas().iter().filter(|ca| ca.is_due(now));
        let cas = cas.map(|ca| format!("the CA {ca} expires soon: make another one, and reissue all certificates"));
        own.into_iter().chain(cas).collect()
    }
}

impl Certificate {
    /// Returns whether renewal is due: in the last 30 days, or in the last third of a shorter lifetime.
    #[must_use]
    pub fn is_due(&self, now: Moment) -> bool {
        self.until.0 - now.0 < RENEWAL_WINDOW_SECS.min((self.until.0 - self.from.0) / 3)
    }
}
