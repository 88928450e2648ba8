//! A process's certificate, key and trusted CAs: three PEM files in one folder, validated together before use.
//! `super::renewal` reloads them when they change.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use ring::hmac;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, Error, ServerConfig};

use super::certificate::{Certificate, CertificateFault, Moment};
use super::renewal::{Stamp, Watched};
use super::verify::Trust;
use super::{ALPN, transport};

/// The file with the certificate of the cluster's CA, in its folder.
pub const CA_FILE: &str = "ca.pem";

/// A failure to load [`Credentials`]. Each error names the file and a next step.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A name that cannot be the name of a file.
    #[error("invalid certificate name '{0}': expected letters, digits, '.', '_' and '-', and not '{CA_NAME}'")]
    Name(String),
    /// A file is missing, or cannot be read.
    #[error("cannot read {}: {source}. {next}", path.display())]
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
        /// Its certificate.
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
    #[error("{}: TLS does not take these files: {source}. {next}", directory.display())]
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
    pub(super) trust: Arc<Trust>,
    key: Arc<CertifiedKey>,
    pub(super) client: quinn::ClientConfig,
    pub(super) server: quinn::ServerConfig,
    /// Also accepts peers without a certificate.
    pub(super) lenient_server: quinn::ServerConfig,
    /// Derived from the private key, for secrets that must survive a restart.
    pub(super) secret: hmac::Key,
}

/// The TLS configuration of one side of a connection: its certificate and trusted CAs.
#[derive(Clone)]
pub(super) struct Side {
    pub(super) client: quinn::ClientConfig,
    pub(super) own: Option<Certificate>,
    pub(super) trust: Arc<Trust>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Parts { own, trust, .. } = &*self.parts;
        f.debug_struct("Credentials").field("own", own).field("trust", &trust.to_string()).finish_non_exhaustive()
    }
}

/// The cryptography provider. `ring` builds with cargo alone.
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Certificates and a key that are parsed, but not yet validated against each other.
pub(super) struct Material {
    pub(super) cas: Vec<(CertificateDer<'static>, Certificate)>,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) own: Certificate,
    pub(super) key: PrivateKeyDer<'static>,
}

/// The paths of a certificate and its key, and the hints for errors about them.
pub(super) struct Files<'a> {
    pub(super) directory: &'a Path,
    pub(super) name: &'a str,
}

impl Files<'_> {
    pub(super) fn certificate(&self) -> PathBuf {
        self.directory.join(format!("{}.pem", self.name))
    }

    pub(super) fn key(&self) -> PathBuf {
        self.directory.join(format!("{}.key", self.name))
    }

    /// A hint that names the command to create the certificate.
    fn issue(&self) -> String {
        let directory = self.directory.display();
        if self.name == CA_NAME {
            return format!(
                "`flexlog cert init --dir {directory}` makes a CA; or copy {CA_FILE} from where the cluster's CA is"
            );
        }
        format!("`flexlog cert issue {} --dir {directory}` makes it", self.name)
    }

    /// A hint that names the command to replace an invalid certificate and key.
    fn renew(&self) -> String {
        format!("`flexlog cert issue {} --renew --dir {}` makes both anew", self.name, self.directory.display())
    }

    fn certificates(&self) -> Result<Certificates, CredentialsError> {
        read_certificates(&self.certificate(), &self.issue())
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

/// As [`read_certificates`], of CAs that are valid now.
pub(super) fn read_cas(path: &Path, next: &str) -> Result<Certificates, CredentialsError> {
    let cas = read_certificates(path, next)?;
    cas.iter().try_for_each(|(_, ca)| check_ca(path, ca))?;
    Ok(cas)
}

fn read(path: &Path, next: String) -> Result<Vec<u8>, CredentialsError> {
    let pem = crate::net::pem::read_pem(path);
    pem.map(String::into_bytes).map_err(|source| CredentialsError::Unreadable { path: path.to_owned(), source, next })
}

/// Reads the certificate of `name` in `directory` without validating it. The CA's name is `ca`.
///
/// # Errors
/// The file is unreadable or holds no parsable certificate.
pub fn read_certificate(directory: &Path, name: &str) -> Result<Certificate, CredentialsError> {
    let mut all = Files { directory, name }.certificates()?;
    // There is at least one, and the first is the file's own.
    Ok(all.swap_remove(0).1)
}

impl Credentials {
    /// Reads `ca.pem`, `NAME.pem` and `NAME.key` from `directory`, where NAME is `name`, and checks that they match and
    /// are currently valid. During a renewal, `NAME.key` may hold both the old key and the new one.
    ///
    /// # Errors
    /// [`CredentialsError`]
    pub fn load(directory: &Path, name: &str) -> Result<Self, CredentialsError> {
        let stamp = Stamp::of(directory, name);
        let read = Self::read(directory, name)?;
        let files = Watched::new(directory, name, stamp, &read);
        Ok(Self { files: Some(Arc::new(files)), ..read })
    }

    /// Like [`Credentials::load`], but does not watch the files.
    pub(super) fn read(directory: &Path, name: &str) -> Result<Self, CredentialsError> {
        check_name(name)?;
        let ca = Files { directory, name: CA_NAME };
        let cas = read_cas(&ca.certificate(), &ca.issue())?;
        let files = Files { directory, name };
        let (chain, mut parsed): (Vec<_>, Vec<_>) = files.certificates()?.into_iter().unzip();
        let bytes = read(&files.key(), files.renew())?;
        let no_pem =
            |reason| CredentialsError::NoPem { path: files.key(), what: "private key", reason, next: files.renew() };
        let keys = PrivateKeyDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>().map_err(no_pem)?;
        let fits = |key: &PrivateKeyDer<'static>| CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider());
        let mut fault = None;
        let key = keys.into_iter().find(|key| fits(key).map_err(|reason| fault = Some(reason)).is_ok());
        let key = key.ok_or_else(|| match fault {
            None => no_pem(rustls::pki_types::pem::Error::NoItemsFound),
            Some(reason) => CredentialsError::Key {
                key: files.key(),
                certificate: files.certificate(),
                reason: Box::new(reason),
                next: files.renew(),
            },
        })?;
        let tls = |source| CredentialsError::Tls { directory: directory.to_owned(), source, next: files.renew() };
        let read = Self::new(Material { cas, chain: chain.clone(), own: parsed.swap_remove(0), key }).map_err(tls)?;
        let useless = |why| CredentialsError::Useless { path: files.certificate(), why };
        read.parts.trust.check(&chain[0], &chain[1..]).map_err(useless)?;
        Ok(read)
    }

    /// Builds credentials without validating `material`. The peer's verifier reports any defect.
    pub(super) fn new(material: Material) -> Result<Self, Error> {
        let Material { cas, chain, own, key } = material;
        let trust = Trust::new(&cas)?;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, key.secret_der());
        let key = Arc::new(CertifiedKey::new(chain, provider().key_provider.load_private_key(key)?));
        let client = client_config(&trust, Some(&key))?;
        let (server, lenient_server) = (server_config(&trust, &key)?, server_config(&trust.lenient(), &key)?);
        let cas = cas.into_iter().map(|(_, ca)| ca).collect();
        let parts = Parts { own, cas, trust, key, client, server, lenient_server, secret };
        Ok(Self { parts: Arc::new(parts), files: None })
    }

    pub(super) fn side(&self) -> Side {
        let Parts { own, trust, client, .. } = &*self.parts;
        Side { client: client.clone(), own: Some(own.clone()), trust: Arc::clone(trust) }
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

fn tls_error(error: quinn::crypto::rustls::NoInitialCipherSuite) -> Error {
    Error::General(error.to_string())
}

pub(super) fn client_config(trust: &Arc<Trust>, key: Option<&Arc<CertifiedKey>>) -> Result<quinn::ClientConfig, Error> {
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
    let mut client = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(client).map_err(tls_error)?));
    client.transport_config(transport());
    Ok(client)
}

fn server_config(trust: &Arc<Trust>, key: &Arc<CertifiedKey>) -> Result<quinn::ServerConfig, Error> {
    let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
    let server = server.with_client_cert_verifier(Arc::clone(trust) as _);
    let mut server = server.with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(key))));
    server.alpn_protocols = vec![ALPN.to_vec()];
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server).map_err(tls_error)?));
    server.transport_config(transport());
    server.max_incoming(super::BACKLOG);
    Ok(server)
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
        "`flexlog cert init` in another folder makes a new one, and all certificates are to be issued anew".to_owned();
    Err(CredentialsError::Ca { path: path.to_owned(), ca: Box::new(ca.clone()), what, next })
}
