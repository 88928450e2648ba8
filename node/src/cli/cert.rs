//! `flexlog cert`: creates a cluster's CA, and issues certificates for nodes and clients. One folder holds the CA and
//! what it has issued. Each machine gets `ca.pem` and its own two files, and `ca.key` stays in the folder.

mod staging;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use flexlog_net::pem::read_pem;
use flexlog_net::tls::Credentials;
use flexlog_net::tls::certificate::{Certificate, Moment};
use flexlog_net::tls::credentials::{CA_FILE, check_name, read_certificate};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData as _,
};
use serde_json::{Value, json};
use time::{Duration, OffsetDateTime};

use self::staging::{Staging, cannot};
use super::output::{Output, object};
use super::{Stop, absolute, amount};

/// The file with the CA's key.
const CA_KEY: &str = "ca.key";
/// Certificates are backdated by this much, since the clocks of machines differ.
const BACKDATING: Duration = Duration::hours(1);
/// A hundred years.
const MAX_DAYS: u64 = 36_524;

/// Commands of `flexlog cert`.
#[derive(Subcommand)]
pub(crate) enum CertCommand {
    /// Create a cluster's certificate authority (CA). Its key, ca.key, can admit anyone: do not store it on the nodes.
    Init(InitArgs),
    /// Issue certificates for nodes and clients, signed by the CA.
    Issue(IssueArgs),
    /// List the certificates in a folder and check their validity.
    Show(ShowArgs),
}

/// Arguments of `flexlog cert init`.
#[derive(Args)]
pub(crate) struct InitArgs {
    /// The folder for the CA; created if it is missing.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The name of the CA, for messages.
    #[arg(long, value_name = "CLUSTER", default_value = "FlexLog")]
    name: String,
    /// The CA's validity in days.
    #[arg(long, value_name = "N", default_value_t = 3652, value_parser = amount::within::<i64>(1, MAX_DAYS))]
    days: i64,
}

/// Arguments of `flexlog cert issue`.
#[derive(Args)]
pub(crate) struct IssueArgs {
    /// The names of the nodes or clients, which also name the files.
    #[arg(required = true)]
    names: Vec<String>,
    /// The CA's folder, where the certificates are written too.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// A host name or IP address of the node, without a port; may be repeated [default: localhost, 127.0.0.1 and ::1,
    /// or with --renew the hosts of the old certificate].
    #[arg(long = "host", value_name = "ADDRESS")]
    hosts: Vec<String>,
    /// Issue client certificates, which name no host and cannot join a cluster as a node.
    #[arg(long, conflicts_with = "hosts")]
    client: bool,
    /// The certificates' validity in days, limited by the CA's.
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = amount::within::<i64>(1, MAX_DAYS))]
    days: i64,
    /// Replace existing certificates.
    #[arg(long)]
    renew: bool,
}

/// Arguments of `flexlog cert show`.
#[derive(Args)]
pub(crate) struct ShowArgs {
    /// The folder with the certificates.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(command: CertCommand) -> Result<(), Stop> {
    match command {
        CertCommand::Init(args) => init(&args),
        CertCommand::Issue(args) => issue(&args),
        CertCommand::Show(args) => show(&args),
    }
}

fn init(args: &InitArgs) -> Result<(), Stop> {
    let dir = absolute(&args.dir);
    if args.name.is_empty() || args.name.len() > 64 || args.name.chars().any(char::is_control) {
        return Err(Stop::Usage("the CA's name must have 1 to 64 bytes, without control characters".to_owned()));
    }
    let (certificate, key) = (dir.join(CA_FILE), dir.join(CA_KEY));
    for path in [&certificate, &key] {
        if path.exists() {
            return Err(Stop::Failed(format!(
                "{} already exists, and may have issued certificates: choose another folder, or move it away",
                path.display()
            )));
        }
    }
    let pair = KeyPair::generate()?;
    let mut params = params(&args.name, args.days);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let made = params.self_signed(&pair)?;
    let mut staging = Staging::new(&dir)?;
    staging.write(CA_KEY, pair.serialize_pem().as_bytes(), 0o600)?;
    staging.write(CA_FILE, made.pem().as_bytes(), 0o644)?;
    staging.put(CA_KEY, CA_KEY, false)?;
    staging.put(CA_FILE, CA_FILE, false)?;
    staging.finish()?;
    let made = read_certificate(&dir, "ca")?;
    print([
        format!("made the CA '{}' in {}, valid until {}", made.name, certificate.display(), made.until),
        format!("its key is {}: keep it safe, and away from the nodes", key.display()),
        format!("next: flexlog cert issue NAME --host ADDRESS --dir {}", args.dir.display()),
    ])
}

fn print(lines: impl IntoIterator<Item = String>) -> Result<(), Stop> {
    Output::new(false).result(&Value::Null, lines)
}

/// Loads a folder's CA and its key.
fn ca(dir: &Path) -> Result<(Certificate, Issuer<'static, KeyPair>), Stop> {
    let certificate = read_certificate(dir, "ca")?;
    let (path, key) = (dir.join(CA_FILE), dir.join(CA_KEY));
    let unusable = |what: &str| {
        Stop::Failed(format!(
            "{}: {what}. Certificates are issued where the CA was made: `flexlog cert init` makes one in a folder",
            key.display()
        ))
    };
    let pem = read_pem(&key).map_err(|error| unusable(&error.to_string()))?;
    let pair = KeyPair::from_pem(&pem).map_err(|_| unusable("it holds no private key in PEM form"))?;
    if pair.subject_public_key_info() != certificate.public_key {
        return Err(unusable(&format!("it is not the key of {}", path.display())));
    }
    let pem = read_pem(&path).map_err(|error| cannot("read", &path, &error))?;
    let issuer = Issuer::from_ca_cert_pem(&pem, pair)?;
    if !certificate.is_ca || certificate.until <= Moment::now() {
        let until = certificate.until;
        return Err(Stop::Failed(format!(
            "{}: the CA '{}' cannot sign, because it has expired or is not a CA certificate (valid until {until}): \
             create a new one in another folder (`flexlog cert init`)",
            path.display(),
            certificate.name
        )));
    }
    Ok((certificate, issuer))
}

fn issue(args: &IssueArgs) -> Result<(), Stop> {
    let dir = absolute(&args.dir);
    args.hosts.iter().try_for_each(|host| check_host(host))?;
    args.names.iter().try_for_each(|name| check_name(name)).map_err(|error| Stop::Usage(error.to_string()))?;
    let (ca, issuer) = ca(&dir)?;
    // Validate all names before creating any file.
    let mut wanted = Vec::new();
    for name in args.names.iter().collect::<BTreeSet<_>>() {
        let (certificate, key) = (dir.join(format!("{name}.pem")), dir.join(format!("{name}.key")));
        if let Some(there) = [&certificate, &key].into_iter().find(|path| path.exists())
            && !args.renew
        {
            return Err(Stop::Failed(format!(
                "{} already exists: add --renew to replace it and its key, or choose another name",
                there.display()
            )));
        }
        let hosts = match (args.hosts.as_slice(), certificate.exists()) {
            _ if args.client => Vec::new(),
            ([], true) => read_certificate(&dir, name)?.hosts,
            ([], false) => ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec(),
            (given, _) => given.to_vec(),
        };
        wanted.push((name, certificate, key, hosts));
    }
    check_clock(&dir)?;
    let mut staging = Staging::new(&dir)?;
    let read = |path: &Path| read_pem(path).map(String::into_bytes).map_err(|error| cannot("read", path, &error));
    staging.write(CA_FILE, &read(&dir.join(CA_FILE))?, 0o644)?;
    let mut lines = Vec::new();
    for (name, certificate, _, hosts) in &wanted {
        let pair = KeyPair::generate()?;
        let mut params = params(name, args.days);
        params.subject_alt_names = CertificateParams::new(hosts.as_slice())?.subject_alt_names;
        let ca_until = OffsetDateTime::from_unix_timestamp(ca.until.0)?;
        params.not_after = params.not_after.min(ca_until);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        if !hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.use_authority_key_identifier_extension = true;
        let made = params.signed_by(&pair, &issuer)?;
        staging.write(&format!("{name}.key"), pair.serialize_pem().as_bytes(), 0o600)?;
        staging.write(&format!("{name}.pem"), made.pem().as_bytes(), 0o644)?;
        // Load it as a node will.
        let made = Credentials::load(staging.stage(), name).map_err(|error| staging.wrong(&error))?;
        let until = made.certificate().until;
        lines.push(format!("made {}: '{name}' {}, valid until {until}", certificate.display(), describe_hosts(hosts)));
    }
    for (name, _, key, _) in &wanted {
        let (certificate, key_file) = (format!("{name}.pem"), format!("{name}.key"));
        if key.exists() {
            // While the file holds both keys, it matches the old certificate and the new one.
            let both = [read(key)?, read(&staging.stage().join(&key_file))?].concat();
            staging.write("keys", &both, 0o600)?;
            staging.put("keys", &key_file, true)?;
        }
        staging.put(&certificate, &certificate, args.renew)?;
        staging.put(&key_file, &key_file, args.renew)?;
    }
    staging.finish()?;
    lines.push(format!("a machine needs {CA_FILE} and its own two files, NAME.pem and NAME.key"));
    print(lines)
}

fn describe_hosts(hosts: &[String]) -> String {
    if hosts.is_empty() { "for a client".to_owned() } else { format!("at {}", hosts.join(", ")) }
}

/// Refuses to issue if the clock is earlier than a certificate in the folder: a new one might already have expired.
fn check_clock(dir: &Path) -> Result<(), Stop> {
    let now = Moment::now();
    let certificates = names_in(dir)?.into_iter().chain(["ca".to_owned()]);
    let newest = certificates.filter_map(|name| read_certificate(dir, &name).ok()).max_by_key(|found| found.from);
    match newest.filter(|newest| newest.from > now) {
        Some(newest) => Err(Stop::Failed(format!(
            "the certificate of '{}' was made after {}, and now it is {now}: set the clock. Nothing was changed",
            newest.name, newest.from
        ))),
        None => Ok(()),
    }
}

/// The names of the certificates in a folder, except the CA's.
fn names_in(dir: &Path) -> Result<Vec<String>, Stop> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(|error| cannot("read", dir, &error))? {
        let name = entry.map_err(|error| cannot("read", dir, &error))?.file_name();
        let name = name.to_str().and_then(|name| name.strip_suffix(".pem")).map(str::to_owned);
        names.extend(name.filter(|name| check_name(name).is_ok()));
    }
    names.sort();
    Ok(names)
}

fn show(args: &ShowArgs) -> Result<(), Stop> {
    let dir = absolute(&args.dir);
    let ca = read_certificate(&dir, "ca")?;
    let names = names_in(&dir)?;
    let mut output = Output::new(args.json);
    let now = Moment::now();
    if args.json {
        output.object(&as_json(&ca, "ca", (ca.until < now).then(|| "expired".to_owned())))?;
    } else {
        let state = if ca.until < now { "EXPIRED" } else { "good" };
        let Certificate { name, fingerprint, until, .. } = &ca;
        output.line(&format!("ca          {state}: '{name}', SHA-256 {fingerprint}…, valid until {until}"))?;
    }
    for name in names {
        let fault = Credentials::load(&dir, &name).err().map(|error| error.to_string());
        match (read_certificate(&dir, &name), args.json) {
            (Ok(shown), true) => output.object(&as_json(&shown, &name, fault))?,
            (Ok(shown), false) => {
                let hosts = describe_hosts(&shown.hosts);
                let state = if fault.is_none() { "good" } else { "NOT GOOD" };
                let Certificate { from, until, .. } = shown;
                output.line(&format!("{name:<10}  {state}: {hosts}, valid from {from} until {until}"))?;
                if let Some(fault) = fault {
                    output.line(&format!("            {fault}"))?;
                }
            }
            (Err(error), true) => output.object(&json!({ "file": name, "fault": error.to_string() }))?,
            (Err(error), false) => output.line(&format!("{name:<10}  NOT GOOD\n            {error}"))?,
        }
    }
    output.flush()
}

fn as_json(certificate: &Certificate, file: &str, fault: Option<String>) -> Value {
    object!(Some(certificate) => name, issuer, hosts;
        "file": file,
        "valid_from": certificate.from.to_string(),
        "valid_until": certificate.until.to_string(),
        "sha256_begins": certificate.fingerprint,
        "fault": fault,
    )
}

/// The parameters common to all certificates: the name and the validity period.
fn params(name: &str, days: i64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    params.not_before = now - BACKDATING;
    params.not_after = now + Duration::days(days);
    params
}

fn check_host(host: &str) -> Result<(), Stop> {
    let label = |label: &str| {
        let fits = label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
        fits && !label.is_empty() && label.len() <= 63 && !label.starts_with('-') && !label.ends_with('-')
    };
    let domain = host.strip_prefix("*.").filter(|domain| domain.contains('.')).unwrap_or(host);
    if host.parse::<std::net::IpAddr>().is_ok() || (host.len() <= 253 && domain.split('.').all(label)) {
        return Ok(());
    }
    Err(Stop::Usage(format!("--host {host}: give a host name or an IP address alone, without a port")))
}
