//! A process's certificate, key and trusted CAs: three PEM files, validated together before use.
//! `super::renewal` reloads them when they change.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ring::hmac;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{CipherSuite, ClientConfig, Error, ServerConfig};

use super::certificate::{Certificate, CertificateFault, Moment};
use super::renewal::Watched;
use super::verify::Trust;
use super::{ALPN, ClientCertificate};
use crate::stream::PeerCertificate;

/// The file with the certificate of the cluster's CA, in its folder.
pub const CA_FILE: &str = "ca.pem";

/// A failure to load [`Credentials`]. Each error names the file and a next step.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A name that cannot be the name of a file.
    #[error("invalid certificate name '{0}': expected letters, digits, '.', '_' and '-', and not '{CA_NAME}'")]
    Name(String),
    /// A file is missing, or cannot be read.
    #[error("cannot read {}: {source}. {next}", flexlog_protocol::small_file::secret_path(path))]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
        /// The suggested next step.
        next: String,
    },
    /// A file lacks the expected PEM section.
    #[error("{} holds no {what} in PEM form: {reason}. {next}", path.display())]
    NoPem {
        /// The file.
        path: PathBuf,
        /// The expected kind of content.
        what: &'static str,
        /// The parser's error.
        reason: rustls::pki_types::pem::Error,
        /// The suggested next step.
        next: String,
    },
    /// A certificate in a file cannot be used.
    #[error("{}: {fault}. {next}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// The certificate's defect.
        fault: CertificateFault,
        /// The suggested next step.
        next: String,
    },
    /// The CA's own certificate may not sign, or is not valid now.
    #[error("{}: the CA '{}' {what}. {next}", path.display(), ca.name)]
    Ca {
        /// The file.
        path: PathBuf,
        /// The CA's certificate.
        ca: Box<Certificate>,
        /// A description of the defect.
        what: String,
        /// The suggested next step.
        next: String,
    },
    /// A key is not that of the certificate, or of an unsupported kind.
    #[error("{} is not the key of {}: {reason}. {next}", key.display(), certificate.display())]
    Key {
        /// The file with the key.
        key: PathBuf,
        /// The file with the certificate.
        certificate: PathBuf,
        /// The TLS library's error.
        reason: Box<Error>,
        /// The suggested next step.
        next: String,
    },
    /// Every peer would refuse the certificate.
    #[error("{}: {why}", path.display())]
    Useless {
        /// The file.
        path: PathBuf,
        /// The reason and a next step.
        why: String,
    },
    /// The TLS library rejects the files for another reason.
    #[error("{}: TLS rejects these files: {source}. {next}", directory.display())]
    Tls {
        /// The folder.
        directory: PathBuf,
        /// The TLS library's error.
        source: Error,
        /// The suggested next step.
        next: String,
    },
}

/// The file stem that is reserved for the CA.
const CA_NAME: &str = "ca";

/// Checks that `name` can be the name of a certificate, and so of its files.
///
/// # Errors
/// [`CredentialsError::Name`]
pub fn check_name(name: &str) -> Result<(), CredentialsError> {
    let fits = name.len() <= 64 && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    if name.is_empty() || name.starts_with(['.', '-']) || name == CA_NAME || !fits {
        return Err(CredentialsError::Name(name.to_owned()));
    }
    Ok(())
}

/// A certificate with its key, and the trusted CAs. Cheap to clone.
///
/// A value is immutable. [`Credentials::current`] returns the files' latest contents, which every new connection uses.
#[derive(Clone)]
pub struct Credentials {
    pub(super) parts: Arc<Parts>,
    /// `None` if the credentials were not loaded from files.
    pub(super) files: Option<Arc<Watched>>,
}

pub(super) struct Parts {
    own: Certificate,
    cas: Vec<Certificate>,
    trust: Arc<Trust>,
    key: Arc<CertifiedKey>,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    /// Also accepts peers without a certificate.
    lenient_server: Arc<ServerConfig>,
    secret: hmac::Key,
}

/// The TLS configuration of one side of a connection: its certificate and trusted CAs.
#[derive(Clone)]
pub(crate) struct Side {
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) own: Option<Certificate>,
    pub(crate) trust: Arc<Trust>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Parts { own, trust, .. } = &*self.parts;
        f.debug_struct("Credentials").field("own", own).field("trust", &trust.to_string()).finish_non_exhaustive()
    }
}

/// The cryptography provider.
#[allow(deprecated, reason = "`ring` has no post-quantum key exchange, but builds with cargo alone")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // Prefer the suite that is fastest on processors with AES instructions.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Certificates and a key that are parsed, but not yet validated against each other.
pub(crate) struct Material {
    pub(crate) cas: Vec<(CertificateDer<'static>, Certificate)>,
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) own: Certificate,
    pub(crate) key: PrivateKeyDer<'static>,
}

/// The paths of the three files, and the hints for errors about them.
pub(super) struct Files {
    pub(super) ca: PathBuf,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
    /// The folder and the name, if the files are laid out as `flexlog cert` does it.
    issued: Option<(PathBuf, String)>,
}

impl Files {
    fn in_folder(directory: &Path, name: &str) -> Self {
        Self {
            ca: directory.join(CA_FILE),
            certificate: directory.join(format!("{name}.pem")),
            key: directory.join(format!("{name}.key")),
            issued: Some((directory.to_owned(), name.to_owned())),
        }
    }

    /// Whether the files may come from any CA.
    pub(super) fn is_foreign(&self) -> bool {
        self.issued.is_none()
    }

    /// A hint for a missing or invalid CA file.
    fn ca_hint(&self) -> String {
        match &self.issued {
            Some((directory, _)) => format!(
                "`flexlog cert init --dir {}` makes a CA; or copy {CA_FILE} from where the cluster's CA is",
                directory.display()
            ),
            None => "Name the PEM file with the certificate of the cluster's CA".to_owned(),
        }
    }

    /// A hint for a missing certificate.
    fn issue_hint(&self) -> String {
        match &self.issued {
            Some((_, name)) if name == CA_NAME => self.ca_hint(),
            Some((directory, name)) => format!("`flexlog cert issue {name} --dir {}` makes it", directory.display()),
            None => "Name the PEM file with the certificate, followed by any intermediate CAs".to_owned(),
        }
    }

    /// A hint for an invalid certificate or key.
    fn renew_hint(&self) -> String {
        match &self.issued {
            Some((directory, name)) => {
                format!("`flexlog cert issue {name} --renew --dir {}` recreates both", directory.display())
            }
            None => "Name the PEM file with the certificate's unencrypted key: RSA of 2048 to 4096 bits, ECDSA on \
                     P-256 or P-384, or Ed25519"
                .to_owned(),
        }
    }

    fn certificates(&self) -> Result<Certificates, CredentialsError> {
        read_certificates(&self.certificate, &self.issue_hint())
    }
}

/// Certificates in DER, each with its parsed fields.
type Certificates = Vec<(CertificateDer<'static>, Certificate)>;

/// Reads a file with at least one certificate. `next` is the hint for errors.
fn read_certificates(path: &Path, next: &str) -> Result<Certificates, CredentialsError> {
    let bytes = read(path, next.to_owned())?;
    let no_pem = |reason| CredentialsError::NoPem { path: path.into(), what: "certificate", reason, next: next.into() };
    let ders = CertificateDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>().map_err(no_pem)?;
    if ders.is_empty() {
        return Err(no_pem(rustls::pki_types::pem::Error::NoItemsFound));
    }
    let parse = |der: CertificateDer<'static>| match Certificate::parse(&der) {
        Ok(certificate) => Ok((der, certificate)),
        Err(fault) => Err(CredentialsError::Certificate { path: path.into(), fault, next: next.into() }),
    };
    ders.into_iter().map(parse).collect()
}

/// Reads a bundle of CAs. Bundles keep their old roots after a rotation, so expired ones are left out if others remain.
pub(super) fn read_cas(path: &Path, next: &str) -> Result<Certificates, CredentialsError> {
    let mut cas = read_certificates(path, next)?;
    let now = Moment::now();
    if cas.iter().any(|(_, ca)| ca.until >= now) {
        cas.retain(|(_, ca)| ca.until >= now);
    }
    cas.iter().try_for_each(|(_, ca)| check_ca(path, ca))?;
    Ok(cas)
}

fn read(path: &Path, next: String) -> Result<Vec<u8>, CredentialsError> {
    let pem = crate::pem::read_pem(path);
    pem.map(String::into_bytes).map_err(|source| CredentialsError::Unreadable { path: path.to_owned(), source, next })
}

/// Reads the certificate of `name` in `directory` without validating it. The CA's name is `ca`.
///
/// # Errors
/// The file is unreadable or holds no parsable certificate.
pub fn read_certificate(directory: &Path, name: &str) -> Result<Certificate, CredentialsError> {
    let mut all = Files::in_folder(directory, name).certificates()?;
    // The file has at least one certificate, and the first is that of `name`.
    Ok(all.swap_remove(0).1)
}

impl Credentials {
    /// Reads `ca.pem`, `NAME.pem` and `NAME.key` from `directory`, where NAME is `name`, and checks that they match and
    /// are currently valid. During a renewal, `NAME.key` may hold both the old key and the new one.
    ///
    /// A folder that has `tls.crt` and no `NAME.pem` is read as a Kubernetes TLS secret: `tls.crt`, `tls.key` and
    /// `ca.crt`.
    ///
    /// # Errors
    /// [`CredentialsError`]
    pub fn load(directory: &Path, name: &str) -> Result<Self, CredentialsError> {
        check_name(name)?;
        let files = Files::in_folder(directory, name);
        let mounted = directory.join("tls.crt");
        if !files.certificate.exists() && mounted.exists() {
            return Self::from_files(&mounted, &directory.join("tls.key"), &directory.join("ca.crt"));
        }
        Watched::load(files)
    }

    /// Like [`Credentials::load`], for PEM files from any CA. `certificate` may continue with intermediate CAs, `key`
    /// is in PKCS#8, PKCS#1 or SEC1, and `ca` holds one or more trusted CAs.
    ///
    /// # Errors
    /// [`CredentialsError`]
    pub fn from_files(certificate: &Path, key: &Path, ca: &Path) -> Result<Self, CredentialsError> {
        Watched::load(Files { ca: ca.into(), certificate: certificate.into(), key: key.into(), issued: None })
    }

    /// Reads and validates the files once.
    pub(super) fn read(files: &Files) -> Result<Self, CredentialsError> {
        let cas = read_cas(&files.ca, &files.ca_hint())?;
        let (chain, mut parsed): (Vec<_>, Vec<_>) = files.certificates()?.into_iter().unzip();
        let bytes = read(&files.key, files.renew_hint())?;
        let no_pem = |reason| CredentialsError::NoPem {
            path: files.key.clone(),
            what: "private key",
            reason,
            next: files.renew_hint(),
        };
        let keys = PrivateKeyDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>().map_err(no_pem)?;
        let fits = |key: &PrivateKeyDer<'static>| CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider());
        let mut fault = None;
        let key = keys.into_iter().find(|key| fits(key).map_err(|reason| fault = Some(reason)).is_ok());
        let key = key.ok_or_else(|| match fault {
            None => no_pem(rustls::pki_types::pem::Error::NoItemsFound),
            Some(reason) => CredentialsError::Key {
                key: files.key.clone(),
                certificate: files.certificate.clone(),
                reason: Box::new(reason),
                next: files.renew_hint(),
            },
        })?;
        let directory = files.certificate.parent().unwrap_or(&files.certificate);
        let tls = |source| CredentialsError::Tls { directory: directory.to_owned(), source, next: files.renew_hint() };
        let read = Self::new(Material { cas, chain: chain.clone(), own: parsed.swap_remove(0), key }).map_err(tls)?;
        let useless = |why| CredentialsError::Useless { path: files.certificate.clone(), why };
        read.parts.trust.check(&chain[0], &chain[1..]).map_err(useless)?;
        Ok(read)
    }

    /// Builds credentials without validating `material`. The peer's verifier reports any defect.
    pub(crate) fn new(material: Material) -> Result<Self, Error> {
        let Material { cas, chain, own, key } = material;
        let trust = Trust::new(&cas)?;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, key.secret_der());
        let key = Arc::new(CertifiedKey::new(chain, provider().key_provider.load_private_key(key)?));
        let client = client_config(&trust, Some(&key))?;
        let server = server_config(&trust, &key)?;
        let lenient_server = server_config(&trust.lenient(), &key)?;
        let cas = cas.into_iter().map(|(_, ca)| ca).collect();
        let parts = Parts { own, cas, trust, key, client, server, lenient_server, secret };
        Ok(Self { parts: Arc::new(parts), files: None })
    }

    pub(crate) fn side(&self) -> Side {
        let Parts { own, trust, client, .. } = &*self.parts;
        Side { client: client.clone(), own: Some(own.clone()), trust: Arc::clone(trust) }
    }

    /// The configuration for accepting FlexLog connections.
    pub(crate) fn server_config(&self, certificate: ClientCertificate) -> Arc<ServerConfig> {
        Arc::clone(match certificate {
            ClientCertificate::Required => &self.parts.server,
            ClientCertificate::Optional => &self.parts.lenient_server,
        })
    }

    /// A key that is derived from the private key, for secrets that must survive a restart.
    pub(crate) fn secret(&self) -> &hmac::Key {
        &self.parts.secret
    }

    /// Reads a peer's verified chain, which is empty if it presented none. The error is the reason for a refusal.
    pub(crate) fn identify(&self, chain: &[CertificateDer<'_>]) -> Result<Option<PeerCertificate>, String> {
        let Some(leaf) = chain.first() else { return Ok(None) };
        let peer = Certificate::parse(leaf).map_err(|fault| format!("its certificate has no usable name: {fault}"))?;
        // `flexlog cert issue` names the loopback hosts by default, also for clients. So these mark a node only in a
        // cluster that is confined to one machine.
        let has_host = if self.parts.own.has_remote_host() { peer.has_remote_host() } else { !peer.hosts.is_empty() };
        let is_node = has_host && self.parts.trust.allows_server(chain);
        Ok(Some(PeerCertificate { name: peer.name, is_node }))
    }

    /// Whether the certificate can be a node's: it may act as a server, and names a host.
    #[must_use]
    pub fn is_for_node(&self) -> bool {
        !self.parts.own.hosts.is_empty() && self.parts.trust.allows_server(&self.parts.key.cert)
    }

    /// Returns a configuration for a TLS server over TCP, such as HTTPS. It presents the current certificate to each
    /// new connection, and requests no client certificate. The caller sets the ALPN protocols.
    ///
    /// # Errors
    /// The provider supports none of the default TLS versions.
    pub fn tls_server_config(&self) -> Result<ServerConfig, Error> {
        let server = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        Ok(server.with_no_client_auth().with_cert_resolver(Arc::new(Renewed(self.clone()))))
    }

    /// The certificate that this side presents.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.parts.own
    }

    /// The certificates of the trusted CAs.
    #[must_use]
    pub fn cas(&self) -> &[Certificate] {
        &self.parts.cas
    }
}

/// Resolves to the certificate that the files hold now.
#[derive(Debug)]
struct Renewed(Credentials);

impl ResolvesServerCert for Renewed {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.current().parts.key))
    }
}

pub(super) fn client_config(trust: &Arc<Trust>, key: Option<&Arc<CertifiedKey>>) -> Result<Arc<ClientConfig>, Error> {
    let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
    // The custom verifier wraps the standard one, and only adds readable reasons.
    let client = client.dangerous().with_custom_certificate_verifier(Arc::clone(trust) as _);
    let mut client = match key {
        Some(key) => client.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(key)))),
        None => client.with_no_client_auth(),
    };
    client.alpn_protocols = vec![ALPN.to_vec()];
    // A resumed session would not be asked for a certificate, which may have expired since.
    client.resumption = Resumption::disabled();
    Ok(Arc::new(client))
}

fn server_config(trust: &Arc<Trust>, key: &Arc<CertifiedKey>) -> Result<Arc<ServerConfig>, Error> {
    let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
    let server = server.with_client_cert_verifier(Arc::clone(trust) as _);
    let mut server = server.with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(key))));
    server.alpn_protocols = vec![ALPN.to_vec()];
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(Arc::new(server))
}

fn check_ca(path: &Path, ca: &Certificate) -> Result<(), CredentialsError> {
    let now = Moment::now();
    let what = if !ca.is_ca {
        "is not a CA: its certificate may not sign others".to_owned()
    } else if ca.until < now {
        format!("has expired: it was valid until {}", ca.until)
    } else if ca.from > now {
        format!("is valid from {} only, and now it is {now}: are the clocks right?", ca.from)
    } else {
        return Ok(());
    };
    let next =
        "`flexlog cert init` in another folder makes a new one, and all certificates must then be reissued".to_owned();
    Err(CredentialsError::Ca { path: path.to_owned(), ca: Box::new(ca.clone()), what, next })
}
