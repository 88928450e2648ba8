//! Settings for reaching a bucket.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The keys that sign requests to S3.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// `AWS_ACCESS_KEY_ID`.
    pub key_id: String,
    /// `AWS_SECRET_ACCESS_KEY`.
    pub secret: String,
    /// `AWS_SESSION_TOKEN`, of temporary credentials.
    pub session_token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// How a bucket is reached. GCS and Azure use only `timeout` and `attempts`, and a folder uses nothing.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Fixed keys for S3. Without them, the [`Environment`] must name a role.
    pub credentials: Option<Credentials>,
    /// The bucket's region.
    pub region: String,
    /// The service's URL, to which the bucket is added as a path. `None`: Amazon's for the region.
    pub endpoint: Option<String>,
    /// The time limit for a response to start, and between its bytes. An upload gets a second more for each 128 KiB.
    pub timeout: Duration,
    /// How often a request is tried while it fails as [`Transient`](crate::ErrorKind::Transient). Retries end after
    /// 3 minutes in any case, and after 12 s if the service has never responded.
    pub attempts: u32,
}

impl Default for Settings {
    fn default() -> Self {
        let region = "us-east-1".to_owned();
        Self { credentials: None, region, endpoint: None, timeout: Duration::from_secs(10), attempts: 4 }
    }
}

impl Settings {
    /// The defaults with `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`, `AWS_REGION` (or
    /// `AWS_DEFAULT_REGION`) and `AWS_ENDPOINT_URL_S3` (or `AWS_ENDPOINT_URL`). An empty variable counts as not set.
    #[must_use]
    pub fn from_env() -> Self {
        let var = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let keys = var("AWS_ACCESS_KEY_ID").zip(var("AWS_SECRET_ACCESS_KEY"));
        let session_token = var("AWS_SESSION_TOKEN");
        let defaults = Self::default();
        Self {
            credentials: keys.map(|(key_id, secret)| Credentials { key_id, secret, session_token }),
            region: var("AWS_REGION").or_else(|| var("AWS_DEFAULT_REGION")).unwrap_or(defaults.region),
            endpoint: var("AWS_ENDPOINT_URL_S3").or_else(|| var("AWS_ENDPOINT_URL")),
            ..defaults
        }
    }
}

/// The variables that select roles, proxies, checksums, and the credentials of GCS and Azure. Empty by default.
#[derive(Clone, Default)]
pub struct Environment(BTreeMap<String, String>);

impl Environment {
    /// The variables of this process.
    #[must_use]
    pub fn of_process() -> Self {
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect()
    }

    /// The value of a variable, unless it is unset or empty.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(variables: I) -> Self {
        Self(variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}
