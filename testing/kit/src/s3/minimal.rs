//! An in-memory S3 service with the weaknesses that MinIO lacks: it ignores conditions and ranges, and can throttle.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

/// A service on a loopback port. It runs until the process ends.
pub struct MinimalS3 {
    endpoint: String,
}

impl MinimalS3 {
    /// `throttles` gets each request's method and key, may block, and returns whether to answer with 503.
    pub fn start(throttles: impl Fn(&str, &str) -> bool + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let service = Arc::new(Service { objects: Mutex::default(), throttles });
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let service = service.clone();
                thread::spawn(move || service.serve(&stream));
            }
        });
        Self { endpoint }
    }

    /// Like [`S3Server::env`](super::S3Server::env).
    pub fn env(&self) -> Vec<(&'static str, String)> {
        super::env(&self.endpoint)
    }
}

struct Service<F> {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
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
        let (status, body) = self.respond(words.next()?, words.next()?, body);
        write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len()).ok()?;
        stream.write_all(&body).ok()
    }

    fn respond(&self, method: &str, target: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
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
        match (method, objects.get(key)) {
            ("PUT", _) => objects.insert(key.to_owned(), body),
            ("DELETE", _) => objects.remove(key),
            (_, Some(bytes)) => return (200, bytes.clone()),
            (_, None) => return (404, b"<Error><Code>NoSuchKey</Code></Error>".into()),
        };
        (200, Vec::new())
    }
}
