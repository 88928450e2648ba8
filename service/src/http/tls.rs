//! A TLS server certificate that is reloaded when its files change.
//!
//! The files are checked during a handshake, at most once a second. If they are unusable, as when the certificate has
//! been replaced and the key not yet, the previous certificate stays in use and a warning is logged. Open connections
//! are not affected. The certificates between nodes are reloaded by `flexlog_client::Credentials` instead, which also
//! verifies them against the cluster's CA.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use flexlog_net::pem::read_pem;
use flexlog_net::watcher::{Check, Watcher};
use flexlog_protocol::small_file::secret_path;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The certificates of this process's ports.
static IN_USE: Mutex<Vec<Weak<Reloading>>> = Mutex::new(Vec::new());

fn in_use() -> Vec<Arc<Reloading>> {
    IN_USE.lock().iter().filter_map(Weak::upgrade).collect()
}

/// The certificate that each port of this process presents, without its chain. Reads no file.
#[must_use]
pub fn presented() -> Vec<CertificateDer<'static>> {
    in_use().iter().filter_map(|port| port.loaded.lock().certified.cert.first().cloned()).collect()
}

/// Checks the files of all ports, as a handshake would.
pub fn reload() {
    for port in in_use() {
        port.current(Instant::now());
    }
}

/// A server configuration for a certificate chain and its private key, both in PEM files.
///
/// # Errors
/// A file is unreadable or invalid, or the key does not match the certificate.
pub fn server_config(certificate: &Path, key: &Path) -> io::Result<Arc<ServerConfig>> {
    let resolver = Arc::new(Reloading::new(certificate, key)?);
    IN_USE.lock().retain(|port| port.strong_count() > 0);
    IN_USE.lock().push(Arc::downgrade(&resolver));
    let builder = ServerConfig::builder_with_provider(Arc::new(super::crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(Arc::new(builder.with_no_client_auth().with_cert_resolver(resolver)))
}

#[derive(Debug)]
struct Reloading {
    certificate: PathBuf,
    key: PathBuf,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    watcher: Watcher,
    certified: Arc<CertifiedKey>,
}

impl Reloading {
    fn new(certificate: &Path, key: &Path) -> io::Result<Self> {
        let watcher = Watcher::new(&[certificate, key], CHECK_INTERVAL);
        let loaded = Loaded { watcher, certified: load(certificate, key)? };
        Ok(Self { certificate: certificate.to_owned(), key: key.to_owned(), loaded: Mutex::new(loaded) })
    }

    fn current(&self, now: Instant) -> Arc<CertifiedKey> {
        let mut loaded = self.loaded.lock();
        if loaded.watcher.check(now) == Check::Changed {
            match load(&self.certificate, &self.key) {
                Ok(certified) if certified.cert == loaded.certified.cert => {}
                Ok(certified) => {
                    tracing::info!(file = %self.certificate.display(), "reloaded the TLS certificate");
                    loaded.certified = certified;
                }
                Err(error) => tracing::warn!("{error}. The previous certificate stays in use"),
            }
        }
        Arc::clone(&loaded.certified)
    }
}

impl ResolvesServerCert for Reloading {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current(Instant::now()))
    }
}

fn load(certificate: &Path, key: &Path) -> io::Result<Arc<CertifiedKey>> {
    let invalid = |why: &dyn Display| {
        let files = format!("{} with {}", secret_path(certificate), secret_path(key));
        io::Error::other(format!("cannot use {files}: {why}; give a certificate and its private key in PEM"))
    };
    let read =
        |path: &Path| read_pem(path).map_err(|error| invalid(&format!("cannot read {}: {error}", secret_path(path))));
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(certificate)?.as_bytes()).collect();
    let chain = chain.map_err(|error| invalid(&error))?;
    let mut failure = invalid(&"no private key found");
    // During `flexlog cert issue --renew` the file holds both the old key and the new one.
    for private in PrivateKeyDer::pem_slice_iter(read(key)?.as_bytes()) {
        let private = private.map_err(|error| invalid(&error))?;
        match CertifiedKey::from_der(chain.clone(), private, &super::crypto_provider()) {
            Ok(certified) => return Ok(Arc::new(certified)),
            Err(error) => failure = invalid(&error),
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_certificate_is_listed_while_it_is_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("both.pem");
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(&file, own.cert.pem() + &own.signing_key.serialize_pem()).unwrap();
        let config = server_config(&file, &file).unwrap();
        assert!(presented().contains(own.cert.der()));
        drop(config);
        assert!(!presented().contains(own.cert.der()));
    }

    #[test]
    fn a_new_certificate_is_used_once_its_key_is_there() {
        let folder = tempfile::tempdir().unwrap();
        let [certificate, key] = ["cert.pem", "key.pem"].map(|name| folder.path().join(name));
        let [old, new] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap());
        fs::write(&certificate, old.cert.pem()).unwrap();
        fs::write(&key, old.signing_key.serialize_pem()).unwrap();
        let reloading = Reloading::new(&certificate, &key).unwrap();
        let start = Instant::now();
        let presented = |intervals: u32| reloading.current(start + intervals * CHECK_INTERVAL).cert[0].clone();

        fs::write(&certificate, new.cert.pem()).unwrap();
        assert_eq!(&presented(1), old.cert.der(), "the key does not match yet");
        let refusal = server_config(&certificate, &key).unwrap_err().to_string();
        assert!(refusal.contains("cert.pem with") && refusal.contains("key.pem"), "{refusal}");

        fs::write(&key, old.signing_key.serialize_pem() + &new.signing_key.serialize_pem()).unwrap();
        assert_eq!(&presented(1), old.cert.der(), "the files are checked once per interval");
        assert_eq!(&presented(2), new.cert.der());

        fs::write(&certificate, "").unwrap();
        assert_eq!(&presented(3), new.cert.der());
    }
}
