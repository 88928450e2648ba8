//! What a function is asked.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A request, with the time and the seed that every run of it sees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Call {
    pub(crate) time: Duration,
    pub(crate) seed: u64,
    pub(crate) method: String,
    pub(crate) args: Vec<String>,
    pub(crate) query: Vec<(String, String)>,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl Call {
    /// For tests: a request with what stands behind `/DOMAIN/FUNCTION/`, such as `7/0101?guests=2`. Nothing is percent-decoded.
    #[must_use]
    pub fn new(method: &str, path: &str) -> Self {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let pairs = query.split_terminator('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        Self {
            method: method.to_owned(),
            args: path.strip_prefix('/').unwrap_or(path).split_terminator('/').map(str::to_owned).collect(),
            query: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            ..Self::default()
        }
    }

    /// For tests: a GET, as by [`Call::new`].
    #[must_use]
    pub fn get(path: &str) -> Self {
        Self::new("GET", path)
    }

    /// For tests: a POST, as by [`Call::new`].
    #[must_use]
    pub fn post(path: &str) -> Self {
        Self::new("POST", path)
    }

    /// The same with this body.
    #[must_use]
    pub fn with_body(self, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// The same with this as its JSON body.
    ///
    /// # Panics
    /// The value has no JSON form.
    #[must_use]
    pub fn with_json<T: Serialize + ?Sized>(self, value: &T) -> Self {
        self.with_header("content-type", "application/json").with_body(crate::db::to_json(value))
    }

    /// The same with one more header.
    #[must_use]
    pub fn with_header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_ascii_lowercase(), value.into()));
        self
    }

    /// The same with this seed, instead of 0.
    #[must_use]
    pub fn with_seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    /// The same at this time since 1970, instead of 0.
    #[must_use]
    pub fn with_time(self, time: Duration) -> Self {
        Self { time, ..self }
    }

    /// `GET`, `POST` and so on.
    #[must_use]
    pub fn method(&self) -> &str {
        &self.method
    }

    /// A segment of the path behind `/DOMAIN/FUNCTION`, counted from 0; empty if there is none.
    #[must_use]
    pub fn arg(&self, n: usize) -> &str {
        self.args.get(n).map_or("", String::as_str)
    }

    /// All segments of the path behind `/DOMAIN/FUNCTION`.
    #[must_use]
    pub fn args(&self) -> &[String] {
        &self.args
    }

    /// The first parameter of this name in the query.
    #[must_use]
    pub fn query(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    /// The first header of this name, in whatever case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// The body.
    #[must_use]
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// The body, read as JSON.
    ///
    /// # Errors
    /// It is no JSON of this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.body)
    }

    /// A random number, drawn when the request came.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// When the request came, since 1970, by the clock of its edge.
    #[must_use]
    pub fn time(&self) -> Duration {
        self.time
    }
}
