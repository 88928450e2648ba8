//! The common suite on a real S3 server. Needs `minio`.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

#[path = "../common/suite.rs"]
mod suite;

use flexlog_objects::{Credentials, ErrorKind, Location, Objects, Settings};
use flexlog_testkit::s3::{self, S3Server};
use suite::conforms;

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
