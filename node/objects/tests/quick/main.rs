//! The common suite on a folder, and the failures of a scripted S3 service.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

#[path = "../common/suite.rs"]
mod suite;

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use flexlog_objects::{Credentials, ErrorKind, Location, Objects, Settings};
use suite::{conforms, kind, names};

#[test]
fn a_folder_conforms() {
    let folder = tempfile::tempdir().unwrap();
    conforms(&Objects::open(&Location::Folder(folder.path().join("new/objects"))).unwrap());
}

/// A service that gives these answers, one to a connection, and is silent where there is none. It returns the requests.
fn scripted(answers: Vec<Option<(u16, String)>>) -> (Objects, thread::JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let settings = Settings {
        credentials: Some(Credentials { key_id: "a".to_owned(), secret: "b".to_owned(), session_token: None }),
        endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
        timeout: Duration::from_secs(1),
        ..Settings::default()
    };
    let serve = move |answer: Option<(u16, String)>| {
        let mut stream = BufReader::new(listener.accept().unwrap().0);
        let mut request = String::new();
        while stream.read_line(&mut request).unwrap() > 2 {}
        if let Some((status, body)) = answer {
            let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}", body.len());
            write!(stream.get_mut(), "{head}\r\n\r\n{body}").unwrap();
        }
        // Until the client hangs up.
        let _ = io::copy(&mut stream, &mut io::sink());
        request
    };
    let objects = Objects::open_with(&Location::parse("s3://bucket").unwrap(), &settings).unwrap();
    (objects, thread::spawn(move || answers.into_iter().map(serve).collect()))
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
        let head = "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">";
        says(200, &format!("{head}{more}<Contents><Key>{key}</Key><Size>1</Size></Contents></ListBucketResult>"))
    };
    let more = "<IsTruncated>true</IsTruncated><NextContinuationToken>next</NextContinuationToken>";
    let (objects, service) = scripted(vec![page("a", more), page("b", "<IsTruncated>false</IsTruncated>")]);
    assert_eq!(names(&objects, ""), ["a", "b"]);
    assert!(service.join().unwrap()[1].contains("continuation-token=next"));
}

#[test]
fn addresses_and_settings_are_checked() {
    for (text, shown) in [("s3://b/p/q/", "s3://b/p/q"), ("s3://b/", "s3://b"), ("./a folder", "./a folder")] {
        assert_eq!(Location::parse(text).unwrap().to_string(), shown);
    }
    for text in ["", "s3://", "s3:/b", "S3://b", "s3://b//p", "s3://b/../p", "gs://b", "s3://key:hidden@b"] {
        let error = Location::parse(text).unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && !error.to_string().contains("hidden"), "{text}: {error}");
    }
    let bucket = Location::parse("s3://b").unwrap();
    assert_eq!(kind(Objects::open_with(&bucket, &Settings::default())), ErrorKind::Invalid);
    let credentials = Some(Credentials { key_id: "a".to_owned(), secret: "b".to_owned(), session_token: None });
    let settings = Settings { credentials, endpoint: Some("localhost:1".to_owned()), ..Settings::default() };
    assert_eq!(kind(Objects::open_with(&bucket, &settings)), ErrorKind::Invalid);
}
