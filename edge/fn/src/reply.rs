//! A function's reply.

use serde::Serialize;

/// An HTTP response of at most 256 KiB. Whatever its status, the call's writes commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The HTTP status.
    pub status: u16,
    /// The names and values of the headers.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Reply {
    /// Plain text.
    #[must_use]
    pub fn text(status: u16, text: impl Into<String>) -> Self {
        Self::bytes(status, text.into()).with_header("content-type", "text/plain; charset=utf-8")
    }

    /// A value as JSON.
    ///
    /// # Panics
    /// The value has no JSON form.
    #[must_use]
    pub fn json<T: Serialize + ?Sized>(status: u16, value: &T) -> Self {
        Self::bytes(status, crate::db::to_json(value)).with_header("content-type", "application/json")
    }

    /// Any bytes. Add a `content-type` with [`Reply::with_header`]: a reply that has none is sent as
    /// `text/plain; charset=utf-8`, so that no browser takes it for a page.
    #[must_use]
    pub fn bytes(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, headers: Vec::new(), body: body.into() }
    }

    /// Adds a header. A `content-type` replaces the previous one.
    #[must_use]
    pub fn with_header(mut self, name: &str, value: impl Into<String>) -> Self {
        let name = name.to_ascii_lowercase();
        if name == "content-type" {
            self.headers.retain(|(other, _)| *other != name);
        }
        self.headers.push((name, value.into()));
        self
    }
}
