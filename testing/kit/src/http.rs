//! A minimal blocking HTTP/1.1 client. It sends the request line as given, and uses one connection for each request.

use std::io::{self, Read, Write};
use std::net::TcpStream;

use crate::text;
use crate::wait::PATIENCE;

/// A response, read until the server closed the connection. A chunked body is not decoded.
#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: Vec<u8>,
}

/// Sends a request. `line` is the method and the path, such as `GET /metrics`. Each header line ends with `\r\n`.
///
/// Fails if the server is unreachable, or closes the connection before the end of the response's headers.
pub fn request(address: &str, line: &str, headers: &str, body: &[u8]) -> io::Result<Response> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let length = body.len();
    let head =
        format!("{line} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n");
    // A server may refuse a request and reset the connection before all of it is sent. Its response still counts.
    let sent = stream.write_all(&[head.as_bytes(), body].concat());
    let mut bytes = Vec::new();
    let received = stream.read_to_end(&mut bytes);
    parse(&bytes).ok_or_else(|| {
        let error = sent.and(received).err();
        error.unwrap_or_else(|| io::Error::other(format!("incomplete response: {:?}", text(&bytes))))
    })
}

fn parse(bytes: &[u8]) -> Option<Response> {
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    let head = text(&bytes[..end]);
    Some(Response { status: head.split(' ').nth(1)?.parse().ok()?, head, body: bytes[end + 4..].to_vec() })
}
