//! A bucket behind HTTPS, with a certificate of a private CA.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use flexlog_testkit::cluster::make_certificates;
use flexlog_testkit::{binary, run, text};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned, SupportedProtocolVersion, version};

/// Serves an empty bucket on loopback until the process ends. Returns its URL.
fn empty_bucket(certificates: &Path, version: &'static SupportedProtocolVersion) -> String {
    let certificate = CertificateDer::from_pem_file(certificates.join("s3.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(certificates.join("s3.key")).unwrap();
    let builder = ServerConfig::builder_with_provider(Arc::new(flexlog_service::http::crypto_provider()));
    let builder = builder.with_protocol_versions(&[version]).unwrap().with_no_client_auth();
    let config = Arc::new(builder.with_single_cert(vec![certificate], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let serve = move |socket| -> io::Result<()> {
        let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), socket));
        while stream.read_line(&mut String::new())? > 2 {}
        let body = "<ListBucketResult></ListBucketResult>";
        write!(stream.get_mut(), "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    };
    std::thread::spawn(move || listener.incoming().map_while(Result::ok).for_each(|socket| _ = serve(socket)));
    url
}

#[test]
fn only_the_named_ca_is_trusted() {
    let root = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| root.path().join(name));
    for folder in [&own, &other] {
        make_certificates(folder, &["s3".to_owned()], &["127.0.0.1".to_owned()]);
    }
    for version in [&version::TLS12, &version::TLS13] {
        let url = empty_bucket(&own, version);
        for (trusted, code, expected) in [(&own, 0, "has no backup"), (&other, 1, "CA in SSL_CERT_FILE")] {
            let mut command = Command::new(binary());
            command.args(["backup", "s3://b", "--list"]).env_clear().env("SSL_CERT_FILE", trusted.join("ca.pem"));
            command.envs([("AWS_ENDPOINT_URL", &*url), ("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]);
            let output = run(command, b"");
            let message = text(&output.stderr);
            assert!(output.status.code() == Some(code) && message.contains(expected), "{message}");
        }
    }
}
