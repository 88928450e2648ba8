//! The common suite on a folder, and the failures of a scripted S3 service.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod roles;
#[path = "../common/suite.rs"]
mod suite;

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use flexlog_objects::{Credentials, Environment, ErrorKind, Location, Objects, Settings};
use flexlog_testkit::wait::PATIENCE;
use suite::{conforms, kind, names};

#[test]
fn a_folder_conforms() {
    let folder = tempfile::tempdir().unwrap();
    conforms(&Objects::open(&Location::Folder(folder.path().join("new/objects"))).unwrap());
}

/// A service that sends these responses, one per connection, and stays silent for `None`. Returns its URL, and a thread
/// that ends with the heads of the requests.
fn service(answers: Vec<Option<(u16, String)>>) -> (String, thread::JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let serve = move |answer: Option<(u16, String)>| {
        let mut stream = BufReader::new(listener.accept().unwrap().0);
        let mut request = String::new();
        while stream.read_line(&mut request).unwrap() > 2 {}
        if let Some((status, body)) = answer {
            let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}", body.len());
            write!(stream.get_mut(), "{head}\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n{body}").unwrap();
        }
        // Until the client hangs up.
        let _ = io::copy(&mut stream, &mut io::sink());
        request
    };
    (url, thread::spawn(move || answers.into_iter().map(serve).collect()))
}

fn settings(endpoint: &str) -> Settings {
    Settings {
        credentials: Some(Credentials { key_id: "a".to_owned(), secret: "b".to_owned(), session_token: None }),
        endpoint: Some(endpoint.to_owned()),
        timeout: PATIENCE,
        ..Settings::default()
    }
}

fn open(address: &str, settings: &Settings, env: &[(&str, &str)]) -> Result<Objects, flexlog_objects::Error> {
    Objects::open_in(&Location::parse(address).unwrap(), settings, &Environment::from_iter(env.iter().copied()))
}

fn scripted(answers: Vec<Option<(u16, String)>>) -> (Objects, thread::JoinHandle<Vec<String>>) {
    // Only silence may time out: a retry of a slow request would take the next answer.
    let timeout = if answers.contains(&None) { Duration::from_secs(3) } else { PATIENCE };
    let (url, requests) = service(answers);
    (open("s3://bucket", &Settings { timeout, ..settings(&url) }, &[]).unwrap(), requests)
}

fn says(status: u16, body: &str) -> Option<(u16, String)> {
    Some((status, body.to_owned()))
}

#[test]
fn requests_are_tried_again_a_few_times() {
    let (objects, service) = scripted(vec![says(503, ""); 4]);
    assert_eq!(kind(objects.get("a")), ErrorKind::Transient);
    assert_eq!(service.join().unwrap().len(), 4);

    // The first put got through, and its answer did not.
    let (objects, _) = scripted(vec![None, says(412, ""), says(200, "mine")]);
    objects.put_new("a", b"mine").unwrap();
    let (objects, _) = scripted(vec![says(500, ""), says(412, ""), says(200, "theirs")]);
    assert_eq!(kind(objects.put_new("a", b"mine")), ErrorKind::Exists);

    let (objects, _) = scripted(vec![says(404, "<html>no S3 here</html>")]);
    assert_eq!(kind(objects.get("a")), ErrorKind::Refused);
}

#[test]
fn a_list_has_all_pages() {
    let page = |key: &str, more: &str| {
        let details = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>";
        let head = "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">";
        says(200, &format!("{head}{more}<Contents><Key>{key}</Key>{details}</Contents></ListBucketResult>"))
    };
    let more = "<IsTruncated>true</IsTruncated><NextContinuationToken>next</NextContinuationToken>";
    let (objects, service) = scripted(vec![page("a", more), page("b", "<IsTruncated>false</IsTruncated>")]);
    assert_eq!(names(&objects, ""), ["a", "b"]);
    assert!(service.join().unwrap()[1].contains("continuation-token=next"));
}

#[test]
fn addresses_and_settings_are_checked() {
    for (text, shown) in
        [("s3://b/p/q/", "s3://b/p/q"), ("s3://b/", "s3://b"), ("gs://b/p", "gs://b/p"), ("./a folder", "./a folder")]
    {
        assert_eq!(Location::parse(text).unwrap().to_string(), shown);
    }
    for text in ["", "s3://", "s3:/b", "S3://b", "s3://b//p", "s3://b/../p", "ftp://b", "s3://key:hidden@b"] {
        let error = Location::parse(text).unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && !error.to_string().contains("hidden"), "{text}: {error}");
    }
    assert_eq!(kind(open("s3://b", &settings("localhost:1"), &[])), ErrorKind::Invalid);
}

/// Opening sends no request, so this contacts nothing even if it fails.
#[test]
fn incomplete_credentials_are_refused_at_once() {
    let (url, _) = service(Vec::new());
    let keyless = Settings { credentials: None, ..settings(&url) };
    let env = [
        ("AWS_ROLE_ARN", "role"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &url),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &url),
        ("GOOGLE_BASE_URL", &url),
        ("AZURE_STORAGE_ENDPOINT", &url),
        ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
        ("AZURE_CLIENT_ID", "client"),
    ];
    for address in ["s3://b", "gs://b", "az://b"] {
        let error = open(address, &keyless, &env).unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("no credentials"), "{error}");
    }
}

#[test]
fn an_oversized_file_of_credentials_is_refused() {
    let (url, _) = service(Vec::new());
    let keyless = Settings { credentials: None, ..settings(&url) };
    let env = [("AWS_WEB_IDENTITY_TOKEN_FILE", "/dev/zero"), ("AWS_ROLE_ARN", "role"), ("AWS_ENDPOINT_URL_STS", &url)];
    let error = open("s3://b", &keyless, &env).unwrap_err().to_string();
    assert!(error.contains("16 MiB. Correct AWS_WEB_IDENTITY_TOKEN_FILE"), "{error}");
}

#[test]
fn uploads_have_a_checksum_and_use_the_proxy_unless_told_otherwise() {
    let (proxy, proxied) = service(vec![says(200, "")]);
    let (url, direct) = service(vec![says(200, "")]);
    let env =
        [("HTTP_PROXY", &*proxy), ("no_proxy", "127.0.0.1"), ("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")];
    for env in [&env[..1], &env] {
        open("s3://b", &settings(&url), env).unwrap().put("a", b"x").unwrap();
    }
    let request = proxied.join().unwrap().remove(0);
    assert!(request.starts_with(&format!("PUT {url}/b/a ")) && request.contains("x-amz-checksum-sha256"), "{request}");
    assert!(!direct.join().unwrap()[0].contains("x-amz-checksum"));
}

#[test]
fn the_probe_detects_ignored_and_refused_conditions() {
    for (first, second, is_supported) in [(200, 412, true), (200, 200, false), (501, 200, false)] {
        let (objects, _) = scripted(vec![says(first, ""), says(second, ""), says(403, "")]);
        assert_eq!(objects.probe_conditional_writes().unwrap(), is_supported);
    }
}

#[test]
fn an_ignored_range_is_cut_out_and_a_web_page_is_not_a_list() {
    let (objects, _) = scripted(vec![says(200, "<html></html>"); 2]);
    assert_eq!(objects.get_range("a", 1..5).unwrap(), b"html");
    assert_eq!(kind(objects.list("")), ErrorKind::Refused);
}

/// The objects of `gs://` or `az://` at a scripted service.
fn open_other(address: &str, url: &str) -> Objects {
    let key = r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
    let env = [
        ("GOOGLE_BASE_URL", url),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", key),
        ("AZURE_STORAGE_ENDPOINT", url),
        ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
        ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5"),
    ];
    open(address, &settings(url), &env).unwrap()
}

#[test]
fn gcs_and_azure_use_their_own_conditions_and_error_codes() {
    let error = |status, code: &str| says(status, &format!("<Error><Code>{code}</Code></Error>"));
    for (address, exists, missing, header) in [
        ("gs://b/p", error(412, "PreconditionFailed"), "NoSuchKey", "x-goog-if-generation-match: 0"),
        ("az://b/p", error(409, "BlobAlreadyExists"), "BlobNotFound", "authorization: SharedKey account:"),
    ] {
        let (url, requests) = service(vec![exists, error(404, missing), says(503, ""), says(206, "bc")]);
        let objects = open_other(address, &url);
        assert_eq!(kind(objects.put_new("a", b"x")), ErrorKind::Exists);
        assert_eq!(kind(objects.get("a")), ErrorKind::Missing);
        assert_eq!(objects.get_range("a", 1..3).unwrap(), b"bc");
        assert!(requests.join().unwrap()[0].contains(header), "{address}");
    }
}

#[test]
fn throttled_deletions_are_repeated_at_gcs_and_azure() {
    let (url, requests) = service(vec![says(503, ""), says(200, "")]);
    open_other("gs://b", &url).delete("a").unwrap();
    assert!(requests.join().unwrap().iter().all(|request| request.starts_with("DELETE /b/a ")));

    let batch = |status: u16, code: &str| {
        let part = format!("HTTP/1.1 {status} X\r\n\r\n<Error><Code>{code}</Code></Error>");
        says(202, &format!("--b\r\nContent-Type: application/http\r\nContent-ID: 0\r\n\r\n{part}\r\n--b--\r\n"))
    };
    let answers = vec![batch(503, "ServerBusy"), batch(429, ""), batch(404, "BlobNotFound"), batch(403, "Denied")];
    let (url, requests) = service(answers);
    let objects = open_other("az://b", &url);
    objects.delete("a").unwrap();
    assert!(objects.delete("a").unwrap_err().to_string().contains("403 Forbidden Denied"));
    assert_eq!(requests.join().unwrap().len(), 4);
}

#[test]
fn foreign_keys_are_left_out_of_a_list() {
    let keys = ["a", "b//note.txt", "c/", "d/../e", "f&#x1;", "g"];
    let details = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>";
    let entries = keys.map(|key| format!("<Contents><Key>{key}</Key>{details}</Contents>")).concat();
    let (objects, _) = scripted(vec![says(200, &format!("<ListBucketResult>{entries}</ListBucketResult>"))]);
    assert_eq!(names(&objects, ""), ["a", "g"]);

    let details = "<Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified><Content-Length>1</Content-Length>\
                   <Content-Type>text/plain</Content-Type>";
    let entries = keys.map(|key| format!("<Blob><Name>{key}</Name><Properties>{details}</Properties></Blob>")).concat();
    let (url, _) =
        service(vec![says(200, &format!("<EnumerationResults><Blobs>{entries}</Blobs></EnumerationResults>"))]);
    assert_eq!(names(&open_other("az://b", &url), ""), ["a", "g"]);
}

#[test]
fn an_endpoint_can_have_the_bucket_in_its_host_name() {
    let (proxy, requests) = service(vec![says(200, "")]);
    let with = |style| {
        open("s3://b", &settings("http://localhost:1"), &[("HTTP_PROXY", &proxy), ("AWS_S3_ADDRESSING_STYLE", style)])
    };
    with("virtual").unwrap().put("a", b"x").unwrap();
    assert!(requests.join().unwrap()[0].starts_with("PUT http://b.localhost:1/a "));
    assert_eq!(kind(with("host")), ErrorKind::Invalid);
}
