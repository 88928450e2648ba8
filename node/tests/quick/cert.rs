//! `flexlog cert`: a CA, certificates, and the messages for invalid ones.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use flexlog_net::quic::Credentials;
use flexlog_testkit::{Server, binary, free_addresses, json_lines, memory_folder, run, text};

/// Runs `flexlog cert` with these words and `--dir folder`; gives how it ended and what it said.
fn cert(folder: &Path, words: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new(binary());
    command.arg("cert").args(words).arg("--dir").arg(folder);
    let output = run(command, b"");
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

fn works(folder: &Path, words: &[&str]) -> String {
    let (code, said, errors) = cert(folder, words);
    assert_eq!(code, Some(0), "{words:?}: {errors}");
    said
}

fn fails(folder: &Path, words: &[&str], code: i32) -> String {
    let (got, _, errors) = cert(folder, words);
    assert_eq!(got, Some(code), "{words:?}: {errors}");
    errors
}

#[test]
fn a_client_certificate_is_no_nodes_even_after_its_renewal() {
    let folder = tempfile::tempdir().unwrap();
    let certs = folder.path();
    works(certs, &["init"]);
    works(certs, &["issue", "node", "--host", "*.nodes.example"]);
    assert!(Credentials::load(certs, "node").unwrap().is_for_node());
    for option in ["--client", "--renew"] {
        assert!(works(certs, &["issue", "shop", option]).contains("'shop' for a client"));
        assert!(!Credentials::load(certs, "shop").unwrap().is_for_node());
    }
    fails(certs, &["issue", "both", "--client", "--host", "db1"], 2);
}

#[test]
fn a_ca_issues_certificates_that_nodes_load() {
    let folder = tempfile::tempdir().unwrap();
    let certs = folder.path().join("new/certs");
    let errors = fails(&certs, &["issue", "a"], 1);
    assert!(errors.contains("ca.pem") && errors.contains("`flexlog cert init"), "{errors}");

    let said = works(&certs, &["init", "--name", "orders"]);
    assert!(said.contains("made the CA 'orders'") && said.contains("ca.key"), "{said}");
    let said = works(&certs, &["issue", "a", "b", "--host", "db1.example", "--host", "10.0.0.7", "--host", "fd00::7"]);
    assert!(said.contains("a.pem: 'a' at db1.example, 10.0.0.7, fd00::7, valid until"), "{said}");
    works(&certs, &["issue", "client"]);
    for key in ["ca.key", "a.key", "b.key", "client.key"] {
        assert_eq!(fs::metadata(certs.join(key)).unwrap().permissions().mode() & 0o777, 0o600, "{key}");
    }
    let a = Credentials::load(&certs, "a").unwrap();
    assert_eq!(a.certificate().hosts, ["db1.example", "10.0.0.7", "fd00::7"]);
    assert_eq!(a.certificate().issuer, "orders");
    let client = Credentials::load(&certs, "client").unwrap();
    assert_eq!(client.certificate().hosts, ["localhost", "127.0.0.1", "::1"]);
    let days = |credentials: &Credentials| {
        (credentials.certificate().until.0 - flexlog_net::quic::certificate::Moment::now().0) / 86_400
    };
    assert!((364..=365).contains(&days(&client)), "{}", days(&client));

    let said = works(&certs, &["show"]);
    let lines: Vec<_> = said.lines().collect();
    assert!(lines.len() == 4 && lines[0].contains("good: 'orders'"), "{said}");
    assert!(lines[1].starts_with("a ") && lines[1].contains("good: at db1.example, 10.0.0.7, fd00::7"), "{said}");
    let shown = json_lines(&works(&certs, &["show", "--json"]));
    assert_eq!(shown.len(), 4);
    assert!(shown[3]["name"] == "client" && shown[3]["fault"].is_null(), "{shown:?}");
}

#[test]
fn nothing_is_overwritten_unasked() {
    let folder = tempfile::tempdir().unwrap();
    let certs = folder.path();
    works(certs, &["init", "--days", "30"]);
    let before = fs::read(certs.join("ca.key")).unwrap();
    let errors = fails(certs, &["init"], 1);
    assert!(errors.contains("ca.pem already exists"), "{errors}");
    assert_eq!(fs::read(certs.join("ca.key")).unwrap(), before);

    works(certs, &["issue", "a", "--host", "db1"]);
    let before = fs::read(certs.join("a.key")).unwrap();
    // Nothing at all is made when one of the names is taken.
    let errors = fails(certs, &["issue", "b", "a"], 1);
    assert!(errors.contains("a.pem already exists") && errors.contains("--renew"), "{errors}");
    assert!(!certs.join("b.pem").exists());
    assert_eq!(fs::read(certs.join("a.key")).unwrap(), before);
    works(certs, &["issue", "a", "a", "--renew", "--days", "400"]);
    assert_ne!(fs::read(certs.join("a.key")).unwrap(), before);
    let a = Credentials::load(certs, "a").unwrap();
    assert_eq!(a.certificate().hosts, ["db1"], "renewed for the same hosts");
    let ca = flexlog_net::quic::credentials::read_certificate(certs, "ca").unwrap();
    assert_eq!(a.certificate().until, ca.until, "never longer than the CA");
    assert_eq!(fs::metadata(certs.join("a.key")).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn what_cannot_be_is_refused_in_words() {
    let folder = tempfile::tempdir().unwrap();
    let certs = folder.path();
    works(certs, &["init"]);
    for (words, said) in [
        (&["issue", "../a"][..], "invalid certificate name '../a'"),
        (&["issue", "ca"], "invalid certificate name 'ca'"),
        (&["issue", "a", "--host", "db1:7480"], "without a port"),
        (&["issue", "a", "--host", "https://db1"], "without a port"),
        (&["issue", "a", "--days", "0"], "0 is not in"),
        (&["issue"], "required"),
        (&["init", "--name", ""], "the CA's name must have"),
    ] {
        let errors = fails(certs, words, 2);
        assert!(errors.contains(said), "{words:?}: {errors}");
    }
    works(certs, &["issue", "a", "b"]);
    fs::copy(certs.join("a.key"), certs.join("b.key")).unwrap();
    let said = works(certs, &["show"]);
    assert!(said.contains("b           NOT GOOD") && said.contains("b.key is not the key of"), "{said}");
    // A CA's certificate with another's key signs nothing.
    let other = tempfile::tempdir().unwrap();
    works(other.path(), &["init"]);
    fs::copy(other.path().join("ca.key"), certs.join("ca.key")).unwrap();
    let errors = fails(certs, &["issue", "c"], 1);
    assert!(errors.contains("ca.key: it is not the key of") && errors.contains("`flexlog cert init`"), "{errors}");
    fs::remove_file(certs.join("ca.key")).unwrap();
    let errors = fails(certs, &["issue", "c"], 1);
    assert!(errors.contains("ca.key") && errors.contains("where the CA was made"), "{errors}");
}

#[test]
fn a_clock_that_is_behind_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let certs = folder.path();
    works(certs, &["init"]);
    works(certs, &["issue", "root", "left"]);
    let files = || {
        let mut files: Vec<_> = fs::read_dir(certs).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files.into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect::<Vec<_>>()
    };
    // One that will be made in a month.
    let read = |name: &str| fs::read_to_string(certs.join(name)).unwrap();
    let key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.pem"), key).unwrap();
    let mut params = rcgen::CertificateParams::new(vec!["db1".to_owned()]).unwrap();
    params.distinguished_name.push(rcgen::DnType::CommonName, "later");
    params.not_before = time::OffsetDateTime::now_utc() + time::Duration::days(30);
    params.not_after = params.not_before + time::Duration::days(30);
    let later = params.signed_by(&rcgen::KeyPair::generate().unwrap(), &issuer).unwrap();
    fs::write(certs.join("later.pem"), later.pem()).unwrap();
    let before = files();
    let errors = fails(certs, &["issue", "root", "left", "--renew", "--days", "7"], 1);
    assert!(errors.contains("'later' was made after") && errors.contains("set the clock"), "{errors}");
    assert!(files() == before, "files were changed");
}

#[test]
fn certificates_and_keys_are_read_as_editors_save_them() {
    let editors: [fn(&str) -> Vec<u8>; 4] = [
        |pem| format!("\u{feff}{}", pem.replace('\n', "\r\n")).into(),
        |pem| format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |pem| format!("  {}", pem.replace('\n', " \t\n\n  ")).into(),
        |pem| [b"# M\xfcller\r", pem.trim().replace('\n', "\r").as_bytes()].concat(),
    ];
    for save in editors {
        let folder = tempfile::tempdir().unwrap();
        let certs = folder.path();
        works(certs, &["init"]);
        works(certs, &["issue", "a"]);
        for file in ["ca.pem", "ca.key", "a.pem", "a.key"].map(|name| certs.join(name)) {
            fs::write(&file, save(&fs::read_to_string(&file).unwrap())).unwrap();
        }
        assert_eq!(Credentials::load(certs, "a").unwrap().certificate().name, "a");
        flexlog_service::http::tls::server_config(&certs.join("a.pem"), &certs.join("a.key")).unwrap();
        works(certs, &["issue", "a", "--renew"]);
        Credentials::load(certs, "a").unwrap();
    }
}

#[test]
fn the_ports_take_a_web_certificate() {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    let certificate = params.self_signed(&key).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let trust = rustls::ClientConfig::builder_with_provider(flexlog_service::http::crypto_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    for (file, key_file) in [("tls.crt", "tls.key"), ("fullchain.pem", "privkey.pem"), ("both.pem", "both.pem")] {
        let folder = memory_folder();
        let ports = free_addresses(2);
        let up = || {
            let mut command = Command::new(binary());
            command.args("up --dir data --shards 1 --replicas 1 --segment 8MiB --listen 127.0.0.1:0".split(' '));
            command.args(["--http", &ports[0], "--kafka", &ports[1], "--http-cert", file, "--kafka-cert", file]);
            command.current_dir(folder.path());
            Server::spawn(command)
        };
        fs::write(folder.path().join(file), certificate.pem()).unwrap();
        let (_, error) = up().err().unwrap();
        assert!(error.contains("no private key") && error.contains("privkey.pem"), "{error}");
        let chain = if file == key_file { certificate.pem() } else { String::new() };
        fs::write(folder.path().join(key_file), chain + &key.serialize_pem()).unwrap();
        let _server = up().unwrap();
        for port in &ports {
            let mut tls = rustls::ClientConnection::new(trust.clone().into(), "localhost".try_into().unwrap()).unwrap();
            tls.complete_io(&mut std::net::TcpStream::connect(port).unwrap()).unwrap();
            assert!(!tls.is_handshaking());
        }
    }
}
