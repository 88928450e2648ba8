//! One suite for a folder and for a real S3 server; and what only a service can do wrong.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

#[path = "support/s3.rs"]
mod s3;

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use flexlog_objects::{Credentials, Error, ErrorKind, Listed, Location, Objects, Settings};
use s3::S3Server;

fn kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

fn names(objects: &Objects, prefix: &str) -> Vec<String> {
    objects.list(prefix).unwrap().into_iter().map(|object| object.name).collect()
}

struct Broken;

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("broken"))
    }
}

fn conforms(objects: &Objects) {
    assert_eq!(objects.list("").unwrap(), []);
    let missing = objects.get("a/b").unwrap_err();
    assert!(missing.is_missing() && missing.to_string().contains(&objects.describe("a/b")), "{missing}");
    assert_eq!(kind(objects.len("a/b")), ErrorKind::Missing);
    assert_eq!(kind(objects.get_range("a/b", 0..1)), ErrorKind::Missing);
    objects.delete("a/b").unwrap();

    objects.put("a/b", b"old").unwrap();
    objects.put("a/b", b"0123456789").unwrap();
    objects.put("a/empty", b"").unwrap();
    objects.put("ab=1", b"x").unwrap();
    assert_eq!(objects.get("a/b").unwrap(), b"0123456789");
    assert_eq!(objects.get("a/empty").unwrap(), b"");
    assert_eq!(kind(objects.get("a")), ErrorKind::Missing);
    assert_eq!(objects.len("a/b").unwrap(), 10);
    assert_eq!(objects.get_range("a/b", 3..10).unwrap(), b"3456789");
    assert_eq!(kind(objects.get_range("a/b", 3..11)), ErrorKind::Short);
    assert_eq!(kind(objects.get_range("a/b", 10..u64::MAX / 2)), ErrorKind::Short);
    assert_eq!(names(objects, "a"), ["a/b", "a/empty", "ab=1"]);
    assert_eq!(names(objects, "a/"), ["a/b", "a/empty"]);
    assert_eq!(objects.list("a/b").unwrap(), [Listed { name: "a/b".to_owned(), len: 10 }]);
    for name in ["", "/a", "a/", "a//b", "../a", "a/.b", "a b"] {
        assert_eq!(kind(objects.put(name, b"")), ErrorKind::Invalid, "{name}");
    }
    assert_eq!(kind(objects.list("../")), ErrorKind::Invalid);

    let tries: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|nth| scope.spawn(move || objects.put_new("once", &[nth]))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap().map_err(|error| error.kind())).collect()
    });
    let winner = usize::from(objects.get("once").unwrap()[0]);
    for (nth, tried) in tries.into_iter().enumerate() {
        assert_eq!(tried, if nth == winner { Ok(()) } else { Err(ErrorKind::Exists) });
    }

    // More than one part of an upload.
    let large = (0..251).collect::<Vec<u8>>().repeat(36_000);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &large).unwrap();
    assert_eq!(objects.put_file("large", file.path()).unwrap(), large.len() as u64);
    assert_eq!(kind(objects.put_from("large", &mut large[1..].chain(Broken))), ErrorKind::Source);
    assert!(objects.get("large").unwrap() == large, "a put that fails changes nothing");

    objects.delete("a/b").unwrap();
    assert_eq!(names(objects, ""), ["a/empty", "ab=1", "large", "once"]);
}

#[test]
fn a_folder_conforms() {
    let folder = tempfile::tempdir().unwrap();
    conforms(&Objects::open(&Location::Folder(folder.path().join("new/objects"))).unwrap());
}

#[test]
fn a_bucket_conforms_and_its_failures_are_told_apart() {
    let Some(mut server) = S3Server::start() else { return };
    server.objects("some/prefix-2").put("other", b"").unwrap();
    let objects = server.objects("some/prefix");
    conforms(&objects);

    let nowhere = Objects::open_with(&Location::parse("s3://no-bucket").unwrap(), &server.settings()).unwrap();
    for error in [nowhere.len("a").unwrap_err(), nowhere.get("a").unwrap_err(), nowhere.list("").unwrap_err()] {
        assert!(error.kind() == ErrorKind::Refused && error.to_string().contains("Create the bucket"), "{error}");
    }
    let wrong = Credentials { key_id: s3::KEY_ID.to_owned(), secret: "mistyped".to_owned(), session_token: None };
    let settings = Settings { credentials: Some(wrong), ..server.settings() };
    let stranger = Objects::open_with(objects.location(), &settings).unwrap();
    let error = stranger.get("once").unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && error.to_string().contains("AWS_SECRET_ACCESS_KEY"), "{error}");
    let said = format!("{error} {error:?} {stranger:?} {settings:?}");
    assert!(!said.contains("mistyped") && !said.contains("X-Amz"), "{said}");

    server.stop();
    let error = objects.get("once").unwrap_err();
    assert!(error.is_transient() && error.to_string().contains(&server.endpoint()), "{error}");
    server.resume();
    assert_eq!(objects.len("once").unwrap(), 1);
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
