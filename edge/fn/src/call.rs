//! A function's request.

use std::net::IpAddr;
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
    /// Only tests set these three. A module asks its host, so that it imports them only if it uses them.
    pub(crate) target: String,
    pub(crate) client: Option<IpAddr>,
    pub(crate) random: Option<[u8; 32]>,
}

impl Call {
    /// For tests: a request with what follows `/DOMAIN/FUNCTION/`, such as `7/0101?guests=2`. Nothing is
    /// percent-decoded.
    #[must_use]
    pub fn new(method: &str, path: &str) -> Self {
        let target = format!("/{}", path.strip_prefix('/').unwrap_or(path));
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let pairs = query.split_terminator('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        Self {
            method: method.to_owned(),
            args: path.strip_prefix('/').unwrap_or(path).split_terminator('/').map(str::to_owned).collect(),
            query: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            target,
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

    /// For tests: sets the body.
    #[must_use]
    pub fn with_body(self, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// For tests: sets a JSON body.
    ///
    /// # Panics
    /// The value has no JSON form.
    #[must_use]
    pub fn with_json<T: Serialize + ?Sized>(self, value: &T) -> Self {
        self.with_header("content-type", "application/json").with_body(crate::db::to_json(value))
    }

    /// For tests: adds a header.
    #[must_use]
    pub fn with_header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_ascii_lowercase(), value.into()));
        self
    }

    /// For tests: sets the seed, which is 0 otherwise.
    #[must_use]
    pub fn with_seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    /// For tests: sets the random bits, which are 0 otherwise.
    #[must_use]
    pub fn with_random(self, random: [u8; 32]) -> Self {
        Self { random: Some(random), ..self }
    }

    /// For tests: sets the time since 1970, which is 0 otherwise.
    #[must_use]
    pub fn with_time(self, time: Duration) -> Self {
        Self { time, ..self }
    }

    /// For tests: sets the raw path and query, such as `/hotel/book/7?sig=a%20b`. Arguments and parameters stay.
    #[must_use]
    pub fn with_target(self, target: impl Into<String>) -> Self {
        Self { target: target.into(), ..self }
    }

    /// For tests: sets the client's address, which is unknown otherwise.
    #[must_use]
    pub fn with_client(self, client: IpAddr) -> Self {
        Self { client: Some(client), ..self }
    }

    /// `GET`, `POST` and so on. Every method calls the function, so one that writes should check it.
    #[must_use]
    pub fn method(&self) -> &str {
        &self.method
    }

    /// A segment of the path after `/DOMAIN/FUNCTION`, counted from 0; empty if there is none.
    #[must_use]
    pub fn arg(&self, n: usize) -> &str {
        self.args.get(n).map_or("", String::as_str)
    }

    /// All segments of the path after `/DOMAIN/FUNCTION`.
    #[must_use]
    pub fn args(&self) -> &[String] {
        &self.args
    }

    /// The first parameter of this name in the query.
    #[must_use]
    pub fn query(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    /// All values of a parameter, in order.
    pub fn query_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.query_pairs().filter(move |(found, _)| *found == name).map(|(_, value)| value)
    }

    /// The names and values of all parameters, decoded and in order. Bytes that are not UTF-8 become U+FFFD.
    pub fn query_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.query.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The whole path as the client sent it, without the query. Nothing is decoded.
    #[must_use]
    pub fn raw_path(&self) -> &str {
        let target = self.target();
        target.split_once('?').map_or(target, |(path, _)| path)
    }

    /// The query after the `?`, as the client sent it; `None` without a `?`.
    #[must_use]
    pub fn raw_query(&self) -> Option<&str> {
        self.target().split_once('?').map(|(_, query)| query)
    }

    fn target(&self) -> &str {
        #[cfg(target_arch = "wasm32")]
        if self.target.is_empty() {
            return crate::host::module::target();
        }
        &self.target
    }

    /// The host that the client asked for, with its port if it named one.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.header("host")
    }

    /// The address from which the edge received the request; behind a proxy, that is the proxy's. `None` if it is
    /// unknown.
    #[must_use]
    pub fn client(&self) -> Option<IpAddr> {
        #[cfg(target_arch = "wasm32")]
        if self.client.is_none() {
            return crate::host::module::client();
        }
        self.client
    }

    /// The values of all headers of this name, in any case, in order.
    pub fn header_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.headers().filter(move |(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    /// The lower-case names and the values of all headers. Bytes that are not UTF-8 become U+FFFD.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The first header of this name, in any case.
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
    /// It is not JSON of this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.body)
    }

    /// A random number, generated when the request arrived. It is too short for a token: see [`Call::random`].
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// 256 bits from a cryptographic generator, for tokens, keys and UUIDs. Neither the request nor the seed reveals
    /// them. A call has one such value, however often it asks: split or hash it to get several.
    #[must_use]
    pub fn random(&self) -> [u8; 32] {
        crate::random(self.random)
    }

    /// The request's time of arrival, since 1970, by the clock of its edge.
    #[must_use]
    pub fn time(&self) -> Duration {
        self.time
    }
}
