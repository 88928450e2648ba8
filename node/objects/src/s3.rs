//! Objects as keys of a bucket: which requests are sent, and what the answers mean. `rusty-s3` signs them.

use std::io::Read;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, ETAG, HeaderName};
use hyper::{Request, Response, StatusCode};
use instant_xml::FromXml;
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};

use crate::error::{ErrorKind, Failure};
use crate::http::Http;
use crate::{Backend, Listed, Settings};

/// How long a signature is good. Each attempt has its own.
const SIGNED_FOR: Duration = Duration::from_secs(15 * 60);
/// The pause before the second attempt; it doubles with each further one, up to 32 times this.
const PAUSE: Duration = Duration::from_millis(100);
/// Bytes of the first parts of an upload. They double after every [`PARTS_OF_A_SIZE`], since S3 takes only 10,000.
const PART: u64 = 8 << 20;
const PARTS_OF_A_SIZE: u16 = 1024;

type Answer = Response<Vec<u8>>;

/// The body of an answer that says no.
#[derive(FromXml)]
#[xml(rename = "Error")]
struct Complaint {
    #[xml(rename = "Code")]
    code: String,
}

pub(crate) struct S3 {
    bucket: Bucket,
    /// Empty, or with a `/` at its end.
    prefix: String,
    credentials: Credentials,
    http: Http,
    attempts: u32,
}

impl std::fmt::Debug for S3 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "S3({})", self.service())
    }
}

impl S3 {
    pub(crate) fn new(bucket: &str, prefix: &str, settings: &Settings) -> Result<Self, Failure> {
        let invalid = |why: &str, next| Failure::new(ErrorKind::Invalid, why, next);
        let Some(crate::Credentials { key_id, secret, session_token }) = settings.credentials.clone() else {
            return Err(invalid("there are no credentials", "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
        };
        let credentials = match session_token {
            Some(token) => Credentials::new_with_token(key_id, secret, token),
            None => Credentials::new(key_id, secret),
        };
        let amazon = format!("https://s3.{}.amazonaws.com", settings.region);
        // Amazon's certificate does not cover a bucket with dots as a host name.
        let is_path = settings.endpoint.is_some() || bucket.contains('.');
        let style = if is_path { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let endpoint = format!("{}/", settings.endpoint.as_ref().unwrap_or(&amazon).trim_end_matches('/'));
        let make = |url| Bucket::new(url, style, bucket.to_owned(), settings.region.clone()).ok();
        let Some(bucket) = endpoint.parse().ok().filter(|_| !endpoint.contains('@')).and_then(make) else {
            let next = "Set AWS_ENDPOINT_URL to https://HOST[:PORT] or http://HOST[:PORT], and check AWS_REGION";
            return Err(invalid("the endpoint is not valid", next));
        };
        let http = Http::new(bucket.base_url().scheme(), settings.timeout).map_err(|error| {
            Failure::new(ErrorKind::Refused, error, "Check the system's certificates (ca-certificates) and limits")
        })?;
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Self { bucket, prefix, credentials, http, attempts: settings.attempts })
    }

    fn service(&self) -> String {
        self.bucket.base_url().origin().ascii_serialization()
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Runs `attempt` until it succeeds, fails for good, or was tried often enough.
    fn persist<T>(&self, mut attempt: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        for nth in 1..self.attempts {
            match attempt() {
                Err(failure) if failure.kind == ErrorKind::Transient => {
                    std::thread::sleep(PAUSE * (1 << (nth - 1).min(5)));
                }
                ended => return ended,
            }
        }
        attempt()
    }

    fn send<'a>(&self, mut action: impl S3Action<'a>, body: &Bytes) -> Result<Answer, Failure> {
        self.persist(|| self.send_once(&mut action, body))
    }

    fn send_once<'a, A: S3Action<'a>>(&self, action: &mut A, body: &Bytes) -> Result<Answer, Failure> {
        let method = A::METHOD.to_str();
        let mut request = Request::builder().method(method).uri(action.sign(SIGNED_FOR).as_str());
        for (name, value) in action.headers_mut().iter() {
            request = request.header(name, value);
        }
        if matches!(method, "PUT" | "POST") {
            // S3 wants it for an empty body too.
            request = request.header(CONTENT_LENGTH, body.len());
        }
        let request = request.body(body.clone());
        let request = request.map_err(|error| Failure::new(ErrorKind::Invalid, error, "Check the AWS_ variables"))?;
        let answer = self.http.send(request).map_err(|why| {
            let next = "Check that the service runs and can be reached (AWS_ENDPOINT_URL)";
            Failure::new(ErrorKind::Transient, format_args!("{}: {why}", self.service()), next)
        })?;
        // The end of an upload in parts can fail after its status has said that it did not.
        let failed = !answer.status().is_success() || (method == "POST" && code(&answer).is_some());
        if failed { Err(self.judge(&answer)) } else { Ok(answer) }
    }

    /// Only the code of a complaint is passed on: the rest may repeat the request with its token.
    fn judge(&self, answer: &Answer) -> Failure {
        use ErrorKind::{Refused, Short, Transient};
        let (status, code) = (answer.status(), code(answer).unwrap_or_default());
        let (kind, next) = match (status.as_u16(), code.as_str()) {
            (404, "NoSuchKey") => return Failure::missing(),
            (412, _) => return Failure::exists(),
            (416, _) => (Short, "Bring the whole object back"),
            (_, "NoSuchBucket") => (Refused, "Create the bucket, or correct its name"),
            (_, "RequestTimeTooSkewed") => (Refused, "Set this machine's clock"),
            (300..=399, _) | (_, "AuthorizationQueryParametersError") => (Refused, "Set AWS_REGION to the bucket's"),
            (401 | 403, _) | (_, "ExpiredToken" | "InvalidToken") => (
                Refused,
                "Check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, their rights to the bucket, and \
                 this machine's clock",
            ),
            (507, _) => (Refused, "Make room in the object store"),
            (200 | 408 | 429 | 500 | 502..=504, _) | (_, "RequestTimeout" | "ConditionalRequestConflict") => {
                (Transient, "Try again later, and check the service if it lasts")
            }
            _ => (Refused, "Check that AWS_ENDPOINT_URL names an S3 service"),
        };
        Failure::new(kind, format!("{} answered {status} {code}", self.service()).trim_end(), next)
    }

    fn strange(&self, what: &str) -> Failure {
        let why = format_args!("{} answered without {what}", self.service());
        Failure::new(ErrorKind::Refused, why, "Check that AWS_ENDPOINT_URL names an S3 service")
    }

    /// Uploads `part` and all that follows it.
    fn put_parts(&self, key: &str, upload: &str, mut part: Bytes, from: &mut dyn Read) -> Result<u64, Failure> {
        let (mut tags, mut len, mut nth) = (Vec::new(), 0, 0);
        while !part.is_empty() {
            nth += 1;
            let answer = self.send(self.bucket.upload_part(Some(&self.credentials), key, nth, upload), &part)?;
            tags.push(header(&answer, ETAG).ok_or_else(|| self.strange("an ETag"))?.to_owned());
            len += part.len() as u64;
            drop(part);
            part = next_part(from, PART << (nth / PARTS_OF_A_SIZE))?;
        }
        let tags = tags.iter().map(String::as_str);
        let end = self.bucket.complete_multipart_upload(Some(&self.credentials), key, upload, tags);
        self.send(end.clone(), &end.body().into()).map(|_| len)
    }
}

impl Backend for S3 {
    fn put(&self, name: &str, from: &mut dyn Read) -> Result<u64, Failure> {
        let (key, credentials, none) = (self.key(name), Some(&self.credentials), Bytes::new());
        let first = next_part(from, PART)?;
        if (first.len() as u64) < PART {
            return self.send(self.bucket.put_object(credentials, &key), &first).map(|_| first.len() as u64);
        }
        let begun = self.send(self.bucket.create_multipart_upload(credentials, &key), &none)?;
        let begun = CreateMultipartUpload::parse_response(&String::from_utf8_lossy(begun.body()));
        let begun = begun.map_err(|_| self.strange("the id of an upload"))?;
        self.put_parts(&key, begun.upload_id(), first, from).inspect_err(|_| {
            let mut abort = self.bucket.abort_multipart_upload(credentials, &key, begun.upload_id());
            if self.send_once(&mut abort, &none).is_err() {
                tracing::warn!(
                    key,
                    "parts of a failed upload may stay until a lifecycle rule of the bucket removes them"
                );
            }
        })
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
        let (key, body, mut attempts) = (self.key(name), Bytes::copy_from_slice(bytes), 0);
        let mut action = self.bucket.put_object(Some(&self.credentials), &key);
        action.headers_mut().insert("if-none-match", "*");
        let sent = self.persist(|| {
            attempts += 1;
            self.send_once(&mut action, &body)
        });
        match sent {
            // An earlier attempt got through, and only its answer did not.
            Err(failure) if failure.kind == ErrorKind::Exists && attempts > 1 && self.get(name)? == bytes => Ok(()),
            sent => sent.map(drop),
        }
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, Failure> {
        let key = self.key(name);
        self.send(self.bucket.get_object(Some(&self.credentials), &key), &Bytes::new()).map(Response::into_body)
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, Failure> {
        let key = self.key(name);
        let mut action = self.bucket.get_object(Some(&self.credentials), &key);
        action.headers_mut().insert("range", format!("bytes={}-{}", range.start, range.end - 1));
        let answer = self.send(action, &Bytes::new())?;
        // A service may answer with the whole object.
        let start = if answer.status() == StatusCode::PARTIAL_CONTENT { 0 } else { range.start as usize };
        let bytes = answer.body().get(start..).and_then(|rest| rest.get(..(range.end - range.start) as usize));
        bytes.map(<[u8]>::to_vec).ok_or_else(|| Failure::short(range.end))
    }

    fn len(&self, name: &str) -> Result<u64, Failure> {
        let key = self.key(name);
        match self.send(self.bucket.head_object(Some(&self.credentials), &key), &Bytes::new()) {
            Ok(answer) => {
                header(&answer, CONTENT_LENGTH).and_then(|len| len.parse().ok()).ok_or_else(|| self.strange("a length"))
            }
            // The answer to HEAD has no body, and so does not say whether it is the object or the bucket that is missing.
            Err(failure) if failure.kind == ErrorKind::Refused => {
                Err(self.get_range(name, 0..1).err().unwrap_or(failure))
            }
            Err(failure) => Err(failure),
        }
    }

    fn list(&self, prefix: &str) -> Result<Vec<Listed>, Failure> {
        let (mut listed, mut token) = (Vec::new(), None::<String>);
        loop {
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(self.key(prefix));
            if let Some(token) = token.clone() {
                action.with_continuation_token(token);
            }
            let answer = self.send(action, &Bytes::new())?;
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(answer.body()));
            let page = page.map_err(|_| self.strange("a list"))?;
            for object in page.contents {
                let len = object.size.ok_or_else(|| self.strange("sizes"))?;
                listed.extend(object.key.strip_prefix(&self.prefix).map(|name| Listed { name: name.to_owned(), len }));
            }
            match page.next_continuation_token {
                None => return Ok(listed),
                next if next == token => return Err(self.strange("a further page of its list")),
                next => token = next,
            }
        }
    }

    fn delete(&self, name: &str) -> Result<(), Failure> {
        let key = self.key(name);
        match self.send(self.bucket.delete_object(Some(&self.credentials), &key), &Bytes::new()) {
            Err(failure) if failure.kind != ErrorKind::Missing => Err(failure),
            _ => Ok(()),
        }
    }
}

fn code(answer: &Answer) -> Option<String> {
    let complaint: Complaint = instant_xml::from_str(String::from_utf8_lossy(answer.body()).trim()).ok()?;
    Some(complaint.code)
}

fn header(answer: &Answer, name: HeaderName) -> Option<&str> {
    answer.headers().get(name)?.to_str().ok()
}

fn next_part(from: &mut dyn Read, most: u64) -> Result<Bytes, Failure> {
    let mut part = Vec::new();
    from.take(most).read_to_end(&mut part).map_err(|error| Failure::source(&error))?;
    Ok(part.into())
}
