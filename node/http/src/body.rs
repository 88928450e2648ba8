//! Reads and decompresses request bodies, within the size limit and the caller's share of memory.

use std::io::{self, Write as _};

use axum::body::{Body, HttpBody as _};
use axum::http::request::Parts;
use axum::http::{HeaderName, header};
use flate2::write::MultiGzDecoder;
use http_body_util::BodyExt as _;

use crate::call::Query;
use crate::problem::{Code, Problem};
use crate::share::{Buffer, Share};

/// The size limit of a body. The largest append fits in base64.
const MAX_BYTES: usize = 8 << 20;
/// The size limit of a body of lines that may be split into several appends.
const MAX_SPLIT_BYTES: usize = 32 << 20;
/// How much of a refused body is read and dropped. A client that is still sending would lose the response to a reset.
const MAX_DISCARDED_BYTES: usize = 64 << 20;
/// The compressed bytes that are decoded before other requests get a turn.
const INFLATE_STEP_BYTES: usize = 4 << 10;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// How to read one request's body.
pub(crate) struct Reader {
    /// Applies both before and after decompression.
    max_bytes: usize,
    gzip_layers: usize,
}

impl Reader {
    /// Checks the encodings and the announced size, without reading the body.
    pub(crate) fn new(head: &Parts, body: &Body) -> Result<Self, Problem> {
        let may_split = head.uri.path().ends_with("/lines") && Query::only(&head.uri, "split").flag("split")?;
        let reader = Self {
            max_bytes: if may_split { MAX_SPLIT_BYTES } else { MAX_BYTES },
            gzip_layers: usize::from(is_gzip(head, &header::CONTENT_ENCODING)?)
                + usize::from(is_gzip(head, &header::TRANSFER_ENCODING)?),
        };
        if body.size_hint().lower() > reader.max_bytes as u64 {
            return Err(reader.too_large());
        }
        Ok(reader)
    }

    pub(crate) async fn read(&self, body: &mut Body, share: &Share) -> Result<Buffer, Problem> {
        let mut buffer = Buffer::default();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Problem::bad_request(format!("the body cannot be read: {error}")))?;
            if let Some(bytes) = frame.data_ref() {
                self.extend(&mut buffer, bytes, share)?;
            }
        }
        // A client may send the same headers with every request, including those without a body.
        if !buffer.as_ref().is_empty() {
            for _ in 0..self.gzip_layers {
                buffer = self.inflate(buffer.as_ref(), share).await?;
            }
        }
        Ok(buffer)
    }

    async fn inflate(&self, mut input: &[u8], share: &Share) -> Result<Buffer, Problem> {
        // A body that does not even begin like gzip has another encoding than it claims.
        let is_gzip = input.iter().zip(GZIP_MAGIC).all(|(byte, magic)| *byte == magic);
        let code = if is_gzip { Code::BAD_REQUEST } else { Code::UNSUPPORTED_ENCODING };
        let invalid = |error: io::Error| {
            Problem::new(code, format!("the body is not valid gzip: {error}"))
                .next_step("Send all of the gzip data unchanged; with curl, use --data-binary.")
        };
        let mut decoder = MultiGzDecoder::new(Vec::new());
        let mut output = Buffer::default();
        while !input.is_empty() {
            let consumed = decoder.write(&input[..input.len().min(INFLATE_STEP_BYTES)]).map_err(invalid)?;
            if consumed == 0 {
                return Err(invalid(io::ErrorKind::InvalidData.into()));
            }
            input = &input[consumed..];
            self.extend(&mut output, decoder.get_ref(), share)?;
            decoder.get_mut().clear();
            tokio::task::yield_now().await;
        }
        self.extend(&mut output, &decoder.finish().map_err(invalid)?, share)?;
        Ok(output)
    }

    fn extend(&self, buffer: &mut Buffer, bytes: &[u8], share: &Share) -> Result<(), Problem> {
        if buffer.as_ref().len() + bytes.len() > self.max_bytes {
            return Err(self.too_large());
        }
        buffer.extend(bytes, share)
    }

    fn too_large(&self) -> Problem {
        let form = if self.gzip_layers > 0 { "decompressed body" } else { "body" };
        Problem::new(Code::TOO_LARGE, format!("the {form} has more than {} bytes", self.max_bytes))
            .next_step("Send less: a record may have 1 MiB, an append 4 MiB, and …/lines?split=true 32 MiB.")
    }
}

/// Whether the header lists gzip. Refuses any coding that would otherwise be stored undecoded.
fn is_gzip(head: &Parts, name: &HeaderName) -> Result<bool, Problem> {
    let mut is_gzip = false;
    for value in head.headers.get_all(name) {
        let codings = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
        for coding in codings.split(',').map(str::trim) {
            match coding {
                "" | "identity" => {}
                // hyper has decoded it.
                "chunked" if name == header::TRANSFER_ENCODING => {}
                "gzip" | "x-gzip" if !is_gzip => is_gzip = true,
                _ => return Err(Problem::new(Code::UNSUPPORTED_ENCODING, format!("unsupported {name} '{codings}'"))),
            }
        }
    }
    Ok(is_gzip)
}

/// Reads and drops the rest of a refused body.
pub(crate) async fn discard(mut body: Body) {
    let mut bytes = 0;
    while bytes < MAX_DISCARDED_BYTES
        && let Some(Ok(frame)) = body.frame().await
    {
        bytes += frame.data_ref().map_or(0, bytes::Bytes::len);
    }
}
