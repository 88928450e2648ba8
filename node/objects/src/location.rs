//! Addresses of folders and buckets, and the names of objects.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::error::{Error, ErrorKind, Failure};

/// Where objects are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Location {
    /// Files below a folder, which the first put makes.
    Folder(PathBuf),
    /// Keys in a bucket, which must exist.
    S3 {
        /// The bucket's name.
        bucket: String,
        /// What all keys begin with, without a `/` at either end; may be empty.
        prefix: String,
    },
}

impl Location {
    /// From `s3://BUCKET`, `s3://BUCKET/PREFIX` or the path of a folder.
    ///
    /// # Errors
    /// `Invalid`.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let invalid = |why| Failure::new(ErrorKind::Invalid, why, "Write s3://BUCKET/PREFIX or the path of a folder");
        let Some(rest) = text.strip_prefix("s3://") else {
            let is_url = text.contains("://") || text.to_ascii_lowercase().starts_with("s3:");
            return match text {
                "" => Err(invalid("it is empty").of("use", "the address")),
                // It is not repeated: a URL may have a password in it.
                _ if is_url => Err(invalid("it is a URL that does not begin with s3://").of("use", "the address")),
                _ => Ok(Self::Folder(text.into())),
            };
        };
        if rest.contains(['@', ':', '?']) {
            let why = "credentials and the endpoint belong into the AWS_ variables of the environment";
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
        Ok(Self::S3 { bucket: bucket.to_owned(), prefix: prefix.to_owned() })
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
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// Services disagree on how other characters are escaped in lists. Names with a dot in front are for unfinished files.
fn is_part(part: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-=".contains(&byte);
    !part.is_empty() && !part.starts_with('.') && part.bytes().all(is_plain)
}

pub(crate) fn check_name(name: &str) -> Result<(), Failure> {
    if name.split('/').all(is_part) {
        return Ok(());
    }
    let next = "Between slashes use letters, digits, `.`, `_`, `-` and `=`, and no dot in front";
    Err(Failure::new(ErrorKind::Invalid, "this is no valid name", next))
}
