//! Decides whether a request under a known idempotency key is a retry by the same caller.
//!
//! A deployment may name the headers and cookies that identify a caller. Otherwise a function may take its caller from
//! any header, so all are compared, except a closed list of those that change between retries.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::callers::Callers;
use crate::http::HttpRequest;

/// A header whose name contains one of these identifies the caller, even if a proxy has added it.
const CREDENTIALS: [&str; 29] = [
    "access",
    "account",
    "auth",
    "caller",
    "cert",
    "client-id",
    "consumer",
    "cookie",
    "credential",
    "customer",
    "email",
    "group",
    "identity",
    "jwt",
    "key",
    "login",
    "member",
    "oidc",
    "owner",
    "password",
    "principal",
    "role",
    "secret",
    "session",
    "signature",
    "subject",
    "tenant",
    "token",
    "user",
];
/// The headers that are not compared. Only whole names are safe here: `x-forwarded-uid` names a caller.
#[rustfmt::skip]
const VOLATILE: &[&str] = &[
    // HTTP and browsers.
    "accept", "accept-charset", "accept-encoding", "accept-language", "cache-control", "connection", "content-encoding",
    "content-length", "content-type", "date", "dnt", "early-data", "expect", "host", "idempotency-key", "keep-alive",
    "max-forwards", "origin", "pragma", "priority", "referer", "te", "trailer", "transfer-encoding", "upgrade",
    "upgrade-insecure-requests", "user-agent", "sec-ch-ua", "sec-ch-ua-mobile", "sec-ch-ua-platform", "sec-fetch-dest",
    "sec-fetch-mode", "sec-fetch-site", "sec-fetch-storage-access", "sec-fetch-user", "sec-gpc",
    // Tracing.
    "b3", "baggage", "correlation-id", "newrelic", "request-id", "sentry-trace", "server-timing", "sw8", "traceparent",
    "tracestate", "uber-trace-id", "x-amzn-trace-id", "x-b3-flags", "x-b3-parentspanid", "x-b3-sampled", "x-b3-spanid",
    "x-b3-traceid", "x-client-request-id", "x-cloud-trace-context", "x-correlation-id", "x-datadog-parent-id",
    "x-datadog-sampling-priority", "x-datadog-tags", "x-datadog-trace-id", "x-instana-l", "x-instana-s", "x-instana-t",
    "x-ms-client-request-id", "x-ot-span-context", "x-request-id", "x-trace-id",
    // Retries of client libraries.
    "amz-sdk-invocation-id", "amz-sdk-request", "grpc-timeout", "retry-attempt", "x-amz-date", "x-attempt", "x-nonce",
    "x-request-timeout", "x-retry", "x-retry-attempt", "x-retry-count", "x-stainless-retry-count", "x-timestamp",
    // Proxies.
    "cdn-loop", "cf-connecting-ip", "cf-ipcountry", "cf-ray", "cf-visitor", "cloudfront-forwarded-proto",
    "cloudfront-viewer-address", "fastly-client-ip", "fastly-ff", "fly-client-ip", "fly-region", "fly-request-id",
    "forwarded", "true-client-ip", "via", "x-amz-cf-id", "x-arr-log-id", "x-azure-clientip", "x-azure-ref",
    "x-azure-socketip", "x-envoy-attempt-count", "x-envoy-expected-rq-timeout-ms", "x-envoy-external-address",
    "x-envoy-internal", "x-forwarded-for", "x-forwarded-host", "x-forwarded-port", "x-forwarded-proto",
    "x-forwarded-scheme", "x-forwarded-server", "x-original-forwarded-for", "x-proxy-id", "x-queue-start", "x-real-ip",
    "x-request-start", "x-scheme", "x-timer", "x-varnish", "x-vercel-forwarded-for", "x-vercel-id",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HeaderKind {
    /// Must be the same in both requests, or be missing from both.
    Credential,
    /// A retry must repeat it. One that only the retry has is ignored: the first reply cannot depend on it.
    Unknown,
    /// Not compared.
    Volatile,
}

fn kind(name: &str) -> HeaderKind {
    if VOLATILE.contains(&name) {
        HeaderKind::Volatile
    } else if CREDENTIALS.iter().any(|part| name.replace('_', "-").contains(part)) {
        HeaderKind::Credential
    } else {
        HeaderKind::Unknown
    }
}

type Digest = [u8; 16];

/// Hashes a sequence of fields so that their boundaries matter.
#[derive(Default)]
struct Fields(blake3::Hasher);

impl Fields {
    fn add(&mut self, field: impl AsRef<[u8]>) {
        let field = field.as_ref();
        self.0.update(&(field.len() as u64).to_le_bytes()).update(field);
    }

    fn digest(&self) -> Digest {
        let mut digest = Digest::default();
        self.0.finalize_xof().fill(&mut digest);
        digest
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    /// The digest of the routed host, the function, the arguments, the query and the body.
    request: Digest,
    /// The digest of the values of each named header and cookie, or else of each header that is not volatile.
    headers: BTreeMap<String, Digest>,
}

impl Fingerprint {
    pub(super) fn of(function: &str, request: &HttpRequest<'_>, callers: &Callers) -> Self {
        let mut fields = Fields::default();
        // Behind such a route the host may name the tenant. Otherwise it only names the edge.
        fields.add(request.origin.routed_host.unwrap_or_default());
        fields.add(function);
        // The order of different parameters has no meaning, but that of a repeated one has.
        let mut query = request.query.clone();
        query.sort_by_key(|(name, _)| *name);
        fields.add(crate::record::to_bytes(&(&request.args, query)));
        match request.header("content-type").next().and_then(multipart_boundary) {
            Some(boundary) => add_multipart(&mut fields, request.body, boundary),
            None => fields.add(request.body),
        }
        let names: BTreeSet<&str> = if callers.is_empty() {
            request.headers.iter().map(|(name, _)| *name).filter(|name| kind(name) != HeaderKind::Volatile).collect()
        } else {
            callers.headers.iter().map(String::as_str).collect()
        };
        let headers = names.into_iter().map(|name| (name.to_owned(), digest_of(request.header(name))));
        let cookies = callers.cookies.iter().map(|name| (format!("cookie: {name}"), cookie_digest(request, name)));
        Self { request: fields.digest(), headers: headers.chain(cookies).collect() }
    }

    /// Checks that `retry` may have the reply to this request.
    pub(super) fn check_retry(&self, retry: &Self) -> Result<(), String> {
        const ADVICE: &str = "The first call has run, and this one has not: repeat the first request to get its reply, \
                            or use a new key for a new call";
        let credentials = retry.headers.keys().filter(|name| kind(name) == HeaderKind::Credential);
        let mut compared = self.headers.keys().chain(credentials);
        if let Some(name) = compared.find(|name| self.headers.get(*name) != retry.headers.get(*name)) {
            return Err(format!(
                "this Idempotency-Key was used by another caller: the header '{name}' differs. {ADVICE}"
            ));
        }
        if self.request != retry.request {
            return Err(format!("this Idempotency-Key was used with another host, path, query or body. {ADVICE}"));
        }
        Ok(())
    }
}

fn digest_of<'a>(values: impl Iterator<Item = &'a str>) -> Digest {
    let mut fields = Fields::default();
    for value in values {
        fields.add(value);
    }
    fields.digest()
}

/// Covers all cookies of this name, in order, since a function may take any of them.
fn cookie_digest(request: &HttpRequest<'_>, name: &str) -> Digest {
    let pairs = request.header("cookie").flat_map(|header| header.split(';')).map(str::trim_ascii);
    digest_of(pairs.filter(|pair| pair.split('=').next().map(str::trim_ascii) == Some(name)))
}

fn multipart_boundary(content_type: &str) -> Option<&str> {
    let (media_type, parameters) = content_type.split_once(';')?;
    if !media_type.get(.."multipart/".len())?.eq_ignore_ascii_case("multipart/") {
        return None;
    }
    let mut parameters = parameters.split(';').filter_map(|parameter| parameter.split_once('='));
    let (_, boundary) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("boundary"))?;
    Some(boundary.trim().trim_matches('"')).filter(|boundary| !boundary.is_empty())
}

/// Adds what lies between the delimiters. Clients generate a new boundary each time they send a form.
fn add_multipart(fields: &mut Fields, body: &[u8], boundary: &str) {
    let delimiter = format!("--{boundary}");
    let mut part_start = 0;
    let mut line_start = 0;
    for line in body.split_inclusive(|byte| *byte == b'\n') {
        if line.starts_with(delimiter.as_bytes()) {
            fields.add(&body[part_start..line_start]);
            part_start = line_start + delimiter.len();
        }
        line_start += line.len();
    }
    fields.add(&body[part_start..]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(headers: &[(&str, &str)], query: &[(&str, &str)], body: &str) -> Fingerprint {
        let request = HttpRequest {
            headers: headers.to_vec(),
            query: query.to_vec(),
            body: body.as_bytes(),
            ..HttpRequest::default()
        };
        Fingerprint::of("book", &request, &Callers::default())
    }

    #[test]
    fn only_named_headers_and_cookies_identify_a_caller() {
        let callers = Callers::new(&["X-Forwarded-Uid"], &["sid"]).unwrap();
        let named = |headers: &[(&str, &str)]| {
            Fingerprint::of("book", &HttpRequest { headers: headers.to_vec(), ..HttpRequest::default() }, &callers)
        };
        let first = named(&[("cookie", "_ga=1; sid=a=b"), ("dpop", "1")]);
        let retry = named(&[("cookie", "xsid=2"), ("cookie", "sid=a=b;_ga=2"), ("x-signature", "2")]);
        assert_eq!(first.check_retry(&retry), Ok(()));
        for cookie in ["sid=a=c", "sid=a=b; sid=c", "SID=a=b", "x=sid=a=b", ""] {
            assert!(first.check_retry(&named(&[("cookie", cookie)])).unwrap_err().contains("cookie: sid"), "{cookie}");
        }
        let with_uid = named(&[("cookie", "sid=a=b"), ("x-forwarded-uid", "")]);
        assert!(first.check_retry(&with_uid).is_err() && with_uid.check_retry(&first).is_err());
    }

    /// Whether the retry is admitted if the header has changed, is gone, and is new.
    fn accepts_changes_of(name: &str) -> [bool; 3] {
        let [one, two, none] = [&[(name, "1")][..], &[(name, "2")], &[]].map(|headers| of(headers, &[], ""));
        [one.check_retry(&two), one.check_retry(&none), none.check_retry(&one)].map(|checked| checked.is_ok())
    }

    #[test]
    fn credentials_must_match_and_transport_headers_may_change() {
        let credentials = "authorization cookie x-api-key apikey x_api_key x-auth-token x-user x-forwarded-user \
                           x-forwarded-client-cert cf-access-jwt-assertion x-tenant-id proxy-authorization \
                           x-forwarded-login x-request-owner x-original-caller x-amzn-oidc-data";
        for name in credentials.split(' ') {
            assert_eq!(accepts_changes_of(name), [false; 3], "{name}");
        }
        let volatile = "traceparent tracestate baggage x-b3-spanid sentry-trace x-amzn-trace-id date x-amz-date \
                        x-request-id x-correlation-id user-agent x-forwarded-for forwarded via x-real-ip cf-ray host \
                        content-length transfer-encoding accept-encoding connection x-retry-count sec-fetch-user \
                        x-envoy-attempt-count amz-sdk-request keep-alive idempotency-key x-attempt \
                        x-request-start x-queue-start x-timer server-timing x-proxy-id";
        for name in volatile.split(' ') {
            assert_eq!(accepts_changes_of(name), [true; 3], "{name}");
        }
        for name in ["x-guest", "x-forwarded-uid", "x-original-sub", "x-request-org", "cf-team", "x_forwarded_for"] {
            assert_eq!(accepts_changes_of(name), [false, false, true], "{name}");
        }
    }

    #[test]
    fn a_form_is_compared_without_its_boundary() {
        let form = |content_type, boundary: &str, guest: &str| {
            of(&[("content-type", content_type)], &[], &format!("--{boundary}\r\n\r\n{guest}\r\n--{boundary}--\r\n"))
        };
        let first = form("multipart/form-data; boundary=a", "a", "ann");
        let other_boundary = r#"Multipart/Form-Data; charset=utf-8; Boundary="--long=er""#;
        assert_eq!(first.check_retry(&form(other_boundary, "--long=er", "ann")), Ok(()));
        assert!(first.check_retry(&form(other_boundary, "--long=er", "bob")).unwrap_err().contains("query or body"));
    }

    #[test]
    fn only_the_order_of_a_repeated_parameter_matters() {
        let first = of(&[], &[("a", "1"), ("b", "2"), ("a", "3")], "");
        assert_eq!(first.check_retry(&of(&[], &[("b", "2"), ("a", "1"), ("a", "3")], "")), Ok(()));
        assert!(first.check_retry(&of(&[], &[("a", "3"), ("b", "2"), ("a", "1")], "")).is_err());
    }
}
