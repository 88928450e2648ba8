//! Classifies a service's responses, and adapts those that `object_store` would refuse or misjudge.

use std::ops::Range;

use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderValue, RANGE};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use object_store::path::Path;

use crate::error::{ErrorKind, Failure};
use crate::location::Provider;

pub(super) const ROLE_ADVICE: &str =
    "Check the role, its token file or secret, and this service, which issues its credentials";

/// The scheme, host and port of a request. The rest of its URL may contain a token.
pub(super) fn origin(request: &Parts) -> String {
    let port = request.uri.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}", request.uri.scheme_str().unwrap_or_default(), request.uri.host().unwrap_or_default())
}

/// Passes on a successful response, and turns any other into a failure.
pub(super) fn check(
    provider: Provider,
    request: &Parts,
    mut response: Response<Bytes>,
) -> Result<Response<Bytes>, Failure> {
    let has_query = |part| request.uri.query().is_some_and(|query| query.contains(part));
    // Azure deletes only in batches. Ours have one request, whose outcome is that of the batch.
    if has_query("comp=batch")
        && let Some(status) = status_of_part(&response).filter(|status| !status.is_success())
    {
        *response.status_mut() = status;
    }
    let status = response.status();
    // Completing a multipart upload can fail after its status was sent.
    let failed_late = request.method == Method::POST && status == StatusCode::OK && error_code(&response).is_some();
    if !status.is_success() || failed_late {
        return Err(classify(provider, request, &response));
    }
    // Any other document would be parsed as an empty list.
    if has_query("list-type=2") && !String::from_utf8_lossy(response.body()).contains("ListBucketResult") {
        let cause = format!("{} answered without a list", origin(request));
        return Err(Failure::new(ErrorKind::Refused, cause, &endpoint_advice(provider)));
    }
    if has_query("list-type=2") {
        remove_foreign_entries(&mut response, "Contents", "Key");
    } else if has_query("comp=list") {
        remove_foreign_entries(&mut response, "Blob", "Name");
    }
    if let Some(range) = requested_range(request) {
        narrow(&mut response, range)?;
    }
    if request.method == Method::GET {
        let len = response.body().len();
        response.headers_mut().insert(CONTENT_LENGTH, len.into());
    }
    response.headers_mut().entry(ETAG).or_insert(HeaderValue::from_static("\"\""));
    Ok(response)
}

fn status_of_part(batch: &Response<Bytes>) -> Option<StatusCode> {
    let line = str::from_utf8(batch.body()).ok()?.lines().find_map(|line| line.strip_prefix("HTTP/1.1 "))?;
    line.get(..3)?.parse().ok()
}

/// Removes the entries of a list whose keys `object_store` would change, or for which it would refuse the whole page.
fn remove_foreign_entries(page: &mut Response<Bytes>, entry_tag: &str, key_tag: &str) {
    let Ok(mut rest) = str::from_utf8(page.body()) else { return };
    let (open, close) = (format!("<{entry_tag}>"), format!("</{entry_tag}>"));
    let mut kept = String::with_capacity(rest.len());
    while let Some((before, from_entry)) = rest.split_once(&open)
        && let Some((entry, after)) = from_entry.split_once(&close)
    {
        kept.push_str(before);
        let key = element(entry, key_tag).and_then(|key| quick_xml::escape::unescape(key).ok());
        if key.is_some_and(|key| Path::parse(&key).is_ok_and(|path| path.as_ref() == key)) {
            kept.extend([open.as_str(), entry, close.as_str()]);
        }
        rest = after;
    }
    kept.push_str(rest);
    *page.body_mut() = kept.into();
}

/// The text of the first element with this tag.
fn element<'a>(document: &'a str, tag: &str) -> Option<&'a str> {
    Some(document.split_once(&format!("<{tag}>"))?.1.split_once('<')?.0)
}

fn requested_range(request: &Parts) -> Option<Range<u64>> {
    let (first, last) = request.headers.get(RANGE)?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?)
}

/// Reduces a response to exactly `range`. A service may send the whole object, or less than was requested.
fn narrow(response: &mut Response<Bytes>, range: Range<u64>) -> Result<(), Failure> {
    let start = if response.status() == StatusCode::PARTIAL_CONTENT { 0 } else { range.start };
    let end = start + (range.end - range.start);
    if end > response.body().len() as u64 {
        return Err(Failure::short(range.end));
    }
    *response.body_mut() = response.body().slice(start as usize..end as usize);
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    if let Ok(value) = HeaderValue::try_from(format!("bytes {}-{}/{}", range.start, range.end - 1, range.end)) {
        response.headers_mut().entry(CONTENT_RANGE).or_insert(value);
    }
    Ok(())
}

/// Only the code of an error document is reported: the rest may repeat the request with its token.
fn error_code(response: &Response<Bytes>) -> Option<&str> {
    let (_, document) = str::from_utf8(response.body()).ok()?.split_once("<Error")?;
    element(document, "Code").map(str::trim)
}

/// The code of an OAuth error, with Azure's own number if there is one.
fn oauth_error_code(response: &Response<Bytes>) -> Option<String> {
    let document: serde_json::Value = serde_json::from_slice(response.body()).ok()?;
    let code = document["error"].as_str().filter(|code| code.bytes().all(|c| c.is_ascii_lowercase() || c == b'_'))?;
    Some(match document["error_codes"][0].as_u64() {
        Some(number) => format!("{code} AADSTS{number}"),
        None => code.to_owned(),
    })
}

fn endpoint_advice(provider: Provider) -> String {
    format!("Check that {} names an object store", provider.endpoint_variable())
}

/// Whether a request is for a role's credentials.
pub(super) fn is_for_role(provider: Provider, request: &Parts) -> bool {
    let headers = &request.headers;
    if provider == Provider::S3 {
        // Every request to S3 itself is signed.
        return !headers.contains_key("x-amz-date");
    }
    let is_oauth = headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/x-www-form-urlencoded");
    is_oauth || headers.contains_key("metadata") || headers.contains_key("metadata-flavor")
}

fn classify(provider: Provider, request: &Parts, response: &Response<Bytes>) -> Failure {
    use ErrorKind::{Refused, Short, Transient};
    let status = response.status();
    let oauth_code = oauth_error_code(response);
    let code = error_code(response).or(oauth_code.as_deref()).unwrap_or_default();
    let check_endpoint = endpoint_advice(provider);
    let check_credentials =
        format!("Check {}, their rights to the bucket, and this machine's clock", provider.credential_variables());
    let has_checksum = request.headers.keys().any(|name| name.as_str().starts_with("x-amz-checksum-"));
    let (kind, next) = match (status.as_u16(), code) {
        (404, "NoSuchKey" | "BlobNotFound") => return Failure::missing(),
        (304 | 412, _) | (409, "BlobAlreadyExists") => return Failure::exists(),
        (416, _) => (Short, "Restore the whole object from a copy"),
        (_, "NoSuchBucket" | "ContainerNotFound") => (Refused, "Create the bucket, or correct its name"),
        (_, "RequestTimeTooSkewed") => (Refused, "Set this machine's clock"),
        (300..=399, _) | (_, "AuthorizationHeaderMalformed") if provider == Provider::S3 => {
            (Refused, "Set AWS_REGION to the bucket's region")
        }
        (401 | 403, _) | (_, "ExpiredToken" | "InvalidToken" | "InvalidIdentityToken") => {
            (Refused, &*check_credentials)
        }
        (407, _) => (Refused, "Put the proxy's user and password into its URL"),
        (507, _) => (Refused, "Free space in the object store"),
        (200 | 408 | 429 | 500 | 502..=599, _)
        | (
            _,
            "RequestTimeout"
            | "ConditionalRequestConflict"
            | "OperationAborted"
            | "Throttling"
            | "IDPCommunicationError"
            | "BadDigest",
        ) => (Transient, "Try again later, and check the service if it lasts"),
        (400 | 501, _) if has_checksum => {
            (Refused, "If the service does not support checksums, set AWS_REQUEST_CHECKSUM_CALCULATION=when_required")
        }
        _ => (Refused, &*check_endpoint),
    };
    let next = if is_for_role(provider, request) { ROLE_ADVICE } else { next };
    Failure::new(kind, format!("{} answered {status} {code}", origin(request)).trim_end(), next)
}
