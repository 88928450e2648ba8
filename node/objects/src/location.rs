//! Addresses of folders and buckets, and the names of objects.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::error::{Error, ErrorKind, Failure};

/// Where objects are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Location {
    /// Files below a folder, which the first put creates.
    Folder(PathBuf),
    /// Keys in a bucket, which must exist.
    Bucket {
        /// The API through which it is reached.
        provider: Provider,
        /// The bucket's name.
        bucket: String,
        /// The prefix of all keys, without a `/` at either end; may be empty.
        prefix: String,
    },
}

/// The API through which a bucket is reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Provider {
    /// Amazon S3, or a service with its API.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
}

impl Provider {
    fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3://",
            Self::Gcs => "gs://",
            Self::Azure => "az://",
        }
    }

    /// Splits a URL into its provider and the text after the scheme.
    fn of_url(url: &str) -> Option<(Self, &str)> {
        let all = [Self::S3, Self::Gcs, Self::Azure];
        all.into_iter().find_map(|provider| Some((provider, url.strip_prefix(provider.scheme())?)))
    }

    #[cfg(not(all(feature = "gcs", feature = "azure")))]
    pub(crate) fn not_built(self) -> Failure {
        let name = match self {
            Self::S3 => "S3",
            Self::Gcs => "GCS",
            Self::Azure => "Azure",
        };
        let next = format!("Build it with the feature {}, or use a folder", name.to_ascii_lowercase());
        Failure::new(ErrorKind::Invalid, format_args!("this program was built without {name}"), &next)
    }
}

impl Location {
    /// Parses `s3://BUCKET[/PREFIX]`, the same with `gs://` or `az://`, or the path of a folder.
    ///
    /// # Errors
    /// `Invalid`.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let invalid = |why| Failure::new(ErrorKind::Invalid, why, "Write s3://BUCKET/PREFIX or the path of a folder");
        let Some((provider, rest)) = Provider::of_url(text) else {
            let is_url = text.contains("://") || text.to_ascii_lowercase().starts_with("s3:");
            return match text {
                "" => Err(invalid("it is empty").of("use", "the address")),
                // Not quoted, since a URL may contain a password.
                _ if is_url => {
                    Err(invalid("it is a URL that does not begin with s3://, gs:// or az://").of("use", "the address"))
                }
                _ => Ok(Self::Folder(text.into())),
            };
        };
        if rest.contains(['@', ':', '?']) {
            let why = "credentials and the endpoint belong in the AWS_, GOOGLE_ or AZURE_ environment variables";
            return Err(invalid(why).of("use", "the address"));
        }
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if !is_part(bucket) {
            return Err(invalid("it names no bucket").of("use", text));
        }
        let prefix = prefix.trim_end_matches('/');
        if !prefix.is_empty() {
            check_name(prefix).map_err(|failure| failure.of("use", text))?;
        }
        Ok(Self::Bucket { provider, bucket: bucket.to_owned(), prefix: prefix.to_owned() })
    }
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => path.display().fmt(f),
            Self::Bucket { provider, bucket, prefix } => {
                let slash = if prefix.is_empty() { "" } else { "/" };
                write!(f, "{}{bucket}{slash}{prefix}", provider.scheme())
            }
        }
    }
}

/// Services disagree on how to escape other characters in listings. A leading dot marks a temporary file.
fn is_part(part: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-=".contains(&byte);
    !part.is_empty() && !part.starts_with('.') && part.bytes().all(is_plain)
}

pub(crate) fn check_name(name: &str) -> Result<(), Failure> {
    if name.split('/').all(is_part) {
        return Ok(());
    }
    let next = "Between slashes use letters, digits, `.`, `_`, `-` and `=`, and no leading dot";
    Err(Failure::new(ErrorKind::Invalid, "invalid name", next))
}
