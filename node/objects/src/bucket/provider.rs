//! Configures `object_store` for each provider.
//!
//! Without credentials its builders fall back to the instance metadata service, which outside a cloud means a long wait
//! and an obscure error. So each is built only with a complete set of credentials, or after an explicit opt-in.

use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::small_file;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::{BackoffConfig, RetryConfig};
use reqwest::Url;

use super::BucketClient;
use super::transport::Transport;
use crate::error::{ErrorKind, Failure};
use crate::location::Provider;
use crate::{Credentials, Environment, Settings};

/// The opt-in to the instance metadata service.
const INSTANCE_CREDENTIALS: &str = "FLEXLOG_INSTANCE_CREDENTIALS";
/// Retries reuse a signature, and renewed credentials may have only 5 minutes left.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);

/// Alternative sets of variables, each of which is a source of credentials.
type Sources = &'static [&'static [&'static str]];

impl Provider {
    pub(super) fn open(
        self,
        bucket: &str,
        settings: &Settings,
        env: &Environment,
    ) -> Result<Arc<dyn BucketClient>, Failure> {
        match self {
            Self::S3 => s3(bucket, settings, env),
            #[cfg(feature = "gcs")]
            Self::Gcs => gcs(bucket, settings, env),
            #[cfg(feature = "azure")]
            Self::Azure => azure(bucket, settings, env),
            #[cfg(not(all(feature = "gcs", feature = "azure")))]
            _ => Err(self.not_built()),
        }
    }

    pub(super) fn endpoint_variable(self) -> &'static str {
        match self {
            Self::S3 => "AWS_ENDPOINT_URL",
            Self::Gcs => "GOOGLE_BASE_URL",
            Self::Azure => "AZURE_STORAGE_ENDPOINT",
        }
    }

    pub(super) fn credential_variables(self) -> &'static str {
        match self {
            Self::S3 => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (with AWS_SESSION_TOKEN if they are temporary)",
            Self::Gcs => "GOOGLE_APPLICATION_CREDENTIALS",
            Self::Azure => "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        }
    }

    /// Validates and normalizes an endpoint.
    fn endpoint(self, text: &str) -> Result<String, Failure> {
        match Url::parse(text) {
            Ok(url) if matches!(url.scheme(), "http" | "https") && !text.contains(['@', '?', '#']) => {
                Ok(url.as_str().trim_end_matches('/').to_owned())
            }
            _ => {
                let next = format!("Set {} to https://HOST[:PORT] or http://HOST[:PORT]", self.endpoint_variable());
                Err(Failure::new(ErrorKind::Invalid, "the endpoint is not valid", &next))
            }
        }
    }

    /// The builder's options: the variables of the first complete source, and those of `optional` that are set.
    fn options<K>(self, env: &Environment, sources: Sources, optional: &[&str]) -> Result<Vec<(K, String)>, Failure>
    where
        K: std::str::FromStr<Err = object_store::Error>,
    {
        let source = sources.iter().copied().find(|names| names.iter().all(|name| env.get(name).is_some()));
        if source.is_none() && !matches!(env.get(INSTANCE_CREDENTIALS), Some("1" | "true")) {
            let variables = self.credential_variables();
            let next = format!("Set {variables}, or {INSTANCE_CREDENTIALS}=1 to use the role of this cloud instance");
            return Err(Failure::new(ErrorKind::Invalid, "there are no credentials", &next));
        }
        let mut options = Vec::new();
        for name in source.unwrap_or_default().iter().chain(optional) {
            if let Some(value) = env.get(name) {
                if name.ends_with("_FILE")
                    || matches!(*name, "GOOGLE_SERVICE_ACCOUNT" | "GOOGLE_APPLICATION_CREDENTIALS")
                {
                    check_file(name, Path::new(value.trim()))?;
                }
                let key = name.to_ascii_lowercase().parse().map_err(|error| self.invalid(error))?;
                options.push((key, value.trim().to_owned()));
            }
        }
        Ok(options)
    }

    fn invalid(self, cause: impl std::fmt::Display) -> Failure {
        Failure::new(ErrorKind::Invalid, cause, &format!("Check {}", self.credential_variables()))
    }
}

/// `object_store` reads files of credentials itself, without a limit. It also reports their other faults, with a path
/// that may be the credentials.
fn check_file(variable: &str, path: &Path) -> Result<(), Failure> {
    // A pipe can be read only once.
    if path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Ok(());
    }
    let shown = small_file::secret_path(path);
    match small_file::read(path) {
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge || Path::new(&shown) != path => {
            let cause = format!("cannot read {shown}: {error}");
            Err(Failure::new(ErrorKind::Invalid, cause, &format!("Correct {variable}")))
        }
        _ => Ok(()),
    }
}

fn retry(settings: &Settings) -> RetryConfig {
    let backoff = BackoffConfig { max_backoff: Duration::from_secs(4), base: 3.0, ..BackoffConfig::default() };
    RetryConfig { backoff, max_retries: settings.attempts.saturating_sub(1) as usize, retry_timeout: RETRY_TIMEOUT }
}

fn s3(bucket: &str, settings: &Settings, env: &Environment) -> Result<Arc<dyn BucketClient>, Failure> {
    const ROLES: Sources = &[
        &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
        &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
        &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    ];
    let provider = Provider::S3;
    let mut builder = AmazonS3Builder::new().with_bucket_name(bucket).with_region(&settings.region);
    if let Some(Credentials { key_id, secret, session_token }) = &settings.credentials {
        // The signer panics on a value that is not valid in a header.
        if session_token.iter().chain([key_id]).any(|value| !value.is_ascii() || value.contains(char::is_control)) {
            return Err(provider.invalid("the credentials contain a line break or another invalid character"));
        }
        builder = builder.with_access_key_id(key_id).with_secret_access_key(secret);
        if let Some(token) = session_token {
            builder = builder.with_token(token);
        }
    } else {
        for (key, value) in provider.options(env, ROLES, &["AWS_ROLE_SESSION_NAME", "AWS_ENDPOINT_URL_STS"])? {
            builder = builder.with_config(key, value);
        }
        if let Some(address) = env.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            builder = builder.with_config(AmazonS3ConfigKey::MetadataEndpoint, address.trim_end_matches('/'));
        }
    }
    if !settings.region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Err(Failure::new(
            ErrorKind::Invalid,
            "the region is not valid",
            "Set AWS_REGION to the bucket's region",
        ));
    }
    let endpoint = settings.endpoint.as_deref().map(|text| provider.endpoint(text)).transpose()?;
    builder = match &endpoint {
        Some(endpoint) if is_bucket_in_host(env)? => {
            let endpoint = endpoint.replacen("://", &format!("://{bucket}."), 1);
            builder.with_endpoint(provider.endpoint(&endpoint)?).with_virtual_hosted_style_request(true)
        }
        Some(endpoint) => builder.with_endpoint(endpoint),
        // Amazon's certificate does not cover a bucket with dots as a host name.
        None => builder.with_virtual_hosted_style_request(!bucket.contains('.')),
    };
    // Buckets with Object Lock require a checksum.
    if !env.get("AWS_REQUEST_CHECKSUM_CALCULATION").is_some_and(|mode| mode.eq_ignore_ascii_case("when_required")) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    let transport = Transport::new(provider, endpoint.as_deref(), settings.timeout, env)?;
    // Not every service has bulk deletes.
    let store =
        builder.with_disable_bulk_delete(true).with_retry(retry(settings)).with_http_connector(transport).build();
    Ok(Arc::new(store.map_err(|error| provider.invalid(error))?))
}

/// Whether the service at an endpoint expects the bucket in the host name, and not in the path.
fn is_bucket_in_host(env: &Environment) -> Result<bool, Failure> {
    match env.get("AWS_S3_ADDRESSING_STYLE") {
        None | Some("path") => Ok(false),
        Some("virtual") => Ok(true),
        Some(_) => {
            let next = "Set AWS_S3_ADDRESSING_STYLE to `path` or `virtual`";
            Err(Failure::new(ErrorKind::Invalid, "the addressing style is not valid", next))
        }
    }
}

/// Defines the function that opens a provider's store. The builders have the same methods, but share no trait.
#[cfg(any(feature = "gcs", feature = "azure"))]
macro_rules! opener {
    ($name:ident, $provider:expr, $builder:expr, $sources:expr, $optional:expr) => {
        fn $name(bucket: &str, settings: &Settings, env: &Environment) -> Result<Arc<dyn BucketClient>, Failure> {
            let provider = $provider;
            let mut builder = $builder(Default::default(), bucket);
            for (key, value) in provider.options(env, $sources, $optional)? {
                builder = builder.with_config(key, value);
            }
            let endpoint = env.get(provider.endpoint_variable()).map(|text| provider.endpoint(text)).transpose()?;
            let transport = Transport::new(provider, endpoint.as_deref(), settings.timeout, env)?;
            let store = builder.with_retry(retry(settings)).with_http_connector(transport).build();
            Ok(Arc::new(store.map_err(|error| provider.invalid(error))?))
        }
    };
}

#[cfg(feature = "gcs")]
opener!(
    gcs,
    Provider::Gcs,
    |builder, bucket| {
        object_store::gcp::GoogleCloudStorageBuilder::with_bucket_name(builder, bucket).with_disable_bulk_delete(true)
    },
    &[&["GOOGLE_SERVICE_ACCOUNT_KEY"], &["GOOGLE_SERVICE_ACCOUNT"], &["GOOGLE_APPLICATION_CREDENTIALS"]],
    &["GOOGLE_BASE_URL"]
);

#[cfg(feature = "azure")]
opener!(
    azure,
    Provider::Azure,
    object_store::azure::MicrosoftAzureBuilder::with_container_name,
    &[
        &["AZURE_STORAGE_ACCOUNT_KEY"],
        &["AZURE_STORAGE_SAS_TOKEN"],
        &["AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_FEDERATED_TOKEN_FILE"],
        &["AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_CLIENT_SECRET"],
    ],
    &["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ENDPOINT", "AZURE_CLIENT_ID", "AZURE_AUTHORITY_HOST"]
);
