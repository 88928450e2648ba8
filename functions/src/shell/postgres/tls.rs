//! TLS for PostgreSQL, with libpq's modes, variables and default files.

use std::env;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, LazyLock};

use flexlog_service::http::crypto_provider;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InconsistentKeys, RootCertStore, SignatureScheme,
};
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

use crate::shell::stores::read_tls_file;

/// The value of `sslrootcert` that stands for the operating system's certificate authorities.
const SYSTEM: &str = "system";

/// The values of `sslmode`, from the weakest to the strictest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "disable" => Ok(Self::Disable),
            "allow" => Ok(Self::Allow),
            "prefer" => Ok(Self::Prefer),
            "require" => Ok(Self::Require),
            "verify-ca" => Ok(Self::VerifyCa),
            "verify-full" => Ok(Self::VerifyFull),
            _ => Err("invalid sslmode: expected disable, allow, prefer, require, verify-ca or verify-full".to_owned()),
        }
    }
}

/// The TLS parameters of a connection string.
#[derive(Clone, Default)]
pub(super) struct Options {
    pub mode: Option<Mode>,
    pub root_certificates: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl Options {
    /// Fills in the files that the connection string does not name, from the variables and then from `~/.postgresql`.
    fn with_default_files(self) -> Result<Self, String> {
        let or_default = |given: Option<PathBuf>, variable, file| match (given, env::var_os(variable)) {
            (Some(path), _) => Ok(Some(path)),
            (None, Some(path)) if path.as_encoded_bytes().trim_ascii().is_empty() => {
                Err(format!("{variable} is blank, and ignoring it could weaken TLS: give it a value, or unset it"))
            }
            (None, Some(path)) => Ok(Some(PathBuf::from(path))),
            (None, None) => {
                Ok(env::home_dir().map(|home| home.join(".postgresql").join(file)).filter(|path| path.exists()))
            }
        };
        Ok(Self {
            mode: self.mode,
            root_certificates: or_default(self.root_certificates, "PGSSLROOTCERT", "root.crt")?,
            certificate: or_default(self.certificate, "PGSSLCERT", "postgresql.crt")?,
            key: or_default(self.key, "PGSSLKEY", "postgresql.key")?,
        })
    }
}

pub(super) struct Tls {
    mode: Mode,
    files: Options,
    /// The last configuration that could be loaded.
    loaded: Mutex<ClientConfig>,
}

impl Tls {
    pub fn new(mut options: Options) -> Result<Self, String> {
        if options.mode.is_none()
            && let Some(mode) = env::var_os("PGSSLMODE")
        {
            options.mode = Some(mode.to_string_lossy().parse().map_err(|why| format!("PGSSLMODE has an {why}"))?);
        }
        let files =
            if options.mode == Some(Mode::Disable) { options.clone() } else { options.clone().with_default_files()? };
        let trusts_system = files.root_certificates.as_deref() == Some(Path::new(SYSTEM));
        let mode = options.mode.unwrap_or(if trusts_system { Mode::VerifyFull } else { Mode::Prefer });
        if trusts_system && mode != Mode::VerifyFull {
            return Err(
                "sslrootcert=system needs sslmode=verify-full, since anyone can get a public certificate".into()
            );
        }
        let files = if mode == Mode::Disable { Options::default() } else { files };
        let (files, loaded) = match load(mode, &files) {
            Ok(loaded) => (files, loaded),
            // Where TLS is optional, files that were meant for other programs must not prevent a start.
            Err(why) if mode <= Mode::Prefer => {
                let loaded = load(mode, &options)?;
                tracing::warn!("{why}. Connecting to Postgres without the default TLS files");
                (options, loaded)
            }
            Err(why) => return Err(why),
        };
        Ok(Self { mode, files, loaded: Mutex::new(loaded) })
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Rereads the files, so that a new connection uses renewed certificates.
    pub fn connector(&self) -> MakeRustlsConnect {
        match load(self.mode, &self.files) {
            Ok(config) => *self.loaded.lock() = config,
            Err(why) => tracing::warn!("{why}. The previous certificates stay in use"),
        }
        MakeRustlsConnect::new(self.loaded.lock().clone())
    }
}

fn load(mode: Mode, files: &Options) -> Result<ClientConfig, String> {
    let provider = Arc::new(crypto_provider());
    let trust = match (files.root_certificates.as_deref(), mode) {
        (Some(path), _) if path != Path::new(SYSTEM) => Trust::from_file(path)?,
        (_, Mode::VerifyFull) => Trust::System,
        (_, Mode::VerifyCa) => {
            return Err("sslmode=verify-ca needs a CA: name its PEM file in sslrootcert, or use verify-full".to_owned());
        }
        _ => Trust::Anyone,
    };
    let checks_name = mode == Mode::VerifyFull;
    let verifier = Verifier { trust, checks_name, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match &files.certificate {
        Some(certificate) => {
            let key = files.key.as_deref().ok_or("sslcert needs a private key: name its PEM file in sslkey")?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(read_identity(certificate, key)?)))
        }
        None => builder.with_no_client_auth(),
    };
    // Required by sslnegotiation=direct.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(config)
}

fn read_certificates(parameter: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read_tls_file(parameter, path)?).collect();
    let certificates = certificates.ok().filter(|certificates| !certificates.is_empty());
    certificates.ok_or_else(|| format!("{parameter} {} has no valid certificate: name a PEM file", path.display()))
}

fn read_identity(certificate: &Path, key: &Path) -> Result<CertifiedKey, String> {
    let chain = read_certificates("sslcert", certificate)?;
    let private = PrivateKeyDer::from_pem_slice(&read_tls_file("sslkey", key)?).ok();
    let private = private.and_then(|private| crypto_provider().key_provider.load_private_key(private).ok());
    let private = private
        .ok_or_else(|| format!("sslkey {} has no usable private key: name an unencrypted PEM file", key.display()))?;
    let identity = CertifiedKey::new(chain, private);
    // Any other error means that rustls cannot parse the certificate, which the server may well accept.
    if identity.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
        return Err(format!("sslkey {} does not match {}: name its own key", key.display(), certificate.display()));
    }
    Ok(identity)
}

/// Whose certificates are accepted.
#[derive(Debug)]
enum Trust {
    Anyone,
    System,
    File { roots: RootCertStore, certificates: Vec<CertificateDer<'static>> },
}

impl Trust {
    fn from_file(path: &Path) -> Result<Self, String> {
        let certificates = read_certificates("sslrootcert", path)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Ok(Self::File { roots, certificates })
    }
}

static SYSTEM_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "cannot load some of the system's certificate authorities");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    roots
});

/// Follows libpq, which accepts more than the web's rules do: a self-signed certificate that is itself in
/// `sslrootcert`, and a host name that is only in the common name. PostgreSQL's manual creates such certificates.
#[derive(Debug)]
struct Verifier {
    trust: Trust,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed)
}

fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), Error> {
    let now = ASN1Time::from_timestamp(now.as_secs().cast_signed()).map_err(|_| Error::FailedToGetCurrentTime)?;
    match certificate.validity() {
        validity if now < validity.not_before => Err(CertificateError::NotValidYet.into()),
        validity if now > validity.not_after => Err(CertificateError::Expired.into()),
        _ => Ok(()),
    }
}

/// Whether the common name matches the host. A leading `*` stands for one label.
fn has_common_name(certificate: &X509Certificate<'_>, host: &ServerName<'_>) -> bool {
    let Some(Ok(name)) = certificate.subject().iter_common_name().next().map(|name| name.as_str()) else {
        return false;
    };
    match (name.strip_prefix("*."), host) {
        (Some(domain), ServerName::DnsName(host)) => {
            host.as_ref().split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain))
        }
        _ => name.eq_ignore_ascii_case(&host.to_str()),
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let check_chain = |roots| {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all)
        };
        match &self.trust {
            Trust::Anyone => {}
            Trust::System => check_chain(&SYSTEM_ROOTS)?,
            Trust::File { certificates, .. } if certificates.contains(certificate) => {
                check_validity(&parse(certificate)?, now)?;
            }
            Trust::File { roots, .. } => check_chain(roots)?,
        }
        if self.checks_name {
            let parsed = parse(certificate)?;
            let uses_common_name =
                matches!(self.trust, Trust::File { .. }) && matches!(parsed.subject_alternative_name(), Ok(None));
            if !uses_common_name {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, host)?;
            } else if !has_common_name(&parsed, host) {
                return Err(CertificateError::NotValidForName.into());
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // By the bare key, since rustls cannot parse certificates of X.509 version 1.
        let parsed = parse(certificate)?;
        verify_tls13_signature_with_raw_key(message, &parsed.public_key().raw.into(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
