//! An in-memory S3 service with the weaknesses that MinIO lacks: it ignores conditions and ranges, and can throttle.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

/// A service on a loopback port. It runs until the process ends.
pub struct MinimalS3 {
    endpoint: String,
    downloaded: Arc<AtomicU64>,
}

impl MinimalS3 {
    /// `throttles` gets each request's method and key, may block, and returns whether to answer with 503.
    pub fn start(throttles: impl Fn(&str, &str) -> bool + Send + Sync + 'static) -> Self {
        Self::launch(false, throttles)
    }

    /// Like [`MinimalS3::start`], but it serves ranges, as an archive needs.
    pub fn with_ranges(throttles: impl Fn(&str, &str) -> bool + Send + Sync + 'static) -> Self {
        Self::launch(true, throttles)
    }

    fn launch(has_ranges: bool, throttles: impl Fn(&str, &str) -> bool + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let (objects, uploads, downloaded) = Default::default();
        let service = Arc::new(Service { objects, uploads, downloaded, has_ranges, throttles });
        let downloaded = service.downloaded.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let service = service.clone();
                thread::spawn(move || service.serve(&stream));
            }
        });
        Self { endpoint, downloaded }
    }

    /// The bytes that it has sent as ranges.
    pub fn downloaded(&self) -> u64 {
        self.downloaded.load(Ordering::Relaxed)
    }

    /// Like [`S3Server::env`](super::S3Server::env).
    pub fn env(&self) -> Vec<(&'static str, String)> {
        super::env(&self.endpoint)
    }
}

struct Service<F> {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// Multipart uploads by key. Their parts must arrive once, and in order.
    uploads: Mutex<BTreeMap<String, Vec<u8>>>,
    downloaded: Arc<AtomicU64>,
    has_ranges: bool,
    throttles: F,
}

impl<F: Fn(&str, &str) -> bool> Service<F> {
    fn serve(&self, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let len = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; len.unwrap_or(0)];
        reader.read_exact(&mut body).ok()?;
        let mut words = head.first()?.split(' ');
        let range = head.iter().find_map(|line| {
            let (first, last) = line.strip_prefix("range: bytes=")?.split_once('-')?;
            first.parse().ok().zip(last.parse().ok())
        });
        let mut headers = "connection: close\r\netag: \"1\"\r\n".to_owned();
        let (status, body) = self.respond(words.next()?, words.next()?, range, body, &mut headers);
        let head = format!("HTTP/1.1 {status} X\r\n{headers}content-length: {}\r\n\r\n", body.len());
        stream.write_all(head.as_bytes()).ok()?;
        stream.write_all(&body).ok()
    }

    fn respond(
        &self,
        method: &str,
        target: &str,
        range: Option<(usize, usize)>,
        body: Vec<u8>,
        headers: &mut String,
    ) -> (u16, Vec<u8>) {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = path.splitn(3, '/').nth(2).unwrap_or_default();
        if (self.throttles)(method, key) {
            return (503, b"<Error><Code>SlowDown</Code></Error>".into());
        }
        let mut objects = self.objects.lock().unwrap();
        if let Some(prefix) = query.split('&').find_map(|pair| pair.strip_prefix("prefix=")) {
            let mut list = "<ListBucketResult>".to_owned();
            for (key, bytes) in objects.iter().filter(|(key, _)| key.starts_with(&prefix.replace("%2F", "/"))) {
                list += &format!("<Contents><Key>{key}</Key><Size>{}</Size>", bytes.len());
                list += "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>";
            }
            return (200, (list + "</ListBucketResult>").into());
        }
        if query.contains("upload") {
            let mut uploads = self.uploads.lock().unwrap();
            let mut parts = uploads.remove(key).unwrap_or_default();
            if method == "PUT" {
                parts.extend(body);
                uploads.insert(key.to_owned(), parts);
            } else if method == "POST" && query.contains("uploadId") {
                objects.insert(key.to_owned(), parts);
            }
            return (200, b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>".into());
        }
        if self.has_ranges
            && let Some(((first, last), object)) = range.zip(objects.get(key))
            && let Some(bytes) = object.get(first..=last)
        {
            *headers += &format!("content-range: bytes {first}-{last}/{}\r\n", object.len());
            self.downloaded.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            return (206, bytes.to_vec());
        }
        match (method, objects.get(key)) {
            ("PUT", _) => objects.insert(key.to_owned(), body),
            ("DELETE", _) => objects.remove(key),
            (_, Some(bytes)) => return (200, bytes.clone()),
            (_, None) => return (404, b"<Error><Code>NoSuchKey</Code></Error>".into()),
        };
        (200, Vec::new())
    }
}
