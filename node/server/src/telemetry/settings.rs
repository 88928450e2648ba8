//! The settings for exporting spans, from OpenTelemetry's environment variables.

use std::collections::BTreeMap;

use flexlog_service::otlp::{REQUEST_TIMEOUT, Settings};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Uri};
use percent_encoding::percent_decode_str;

/// Reads the settings; `None` if no collector is named. Errors never quote a value, because values may hold secrets.
pub(super) fn read(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Settings>, String> {
    let get = |name: &str| Some(variable(name)?.trim().to_owned()).filter(|value| !value.is_empty());
    let equals = |name, word| get(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
    // The name and value of the variable for traces, or else of the one for all signals.
    let either = |suffix: &str| {
        let names = [format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"), format!("OTEL_EXPORTER_OTLP_{suffix}")];
        names.into_iter().find_map(|name| get(&name).map(|value| (name, value)))
    };
    let is_off = equals("OTEL_SDK_DISABLED", "true") || equals("OTEL_TRACES_EXPORTER", "none");
    let Some((name, mut url)) = either("ENDPOINT").filter(|_| !is_off) else { return Ok(None) };
    if !name.contains("TRACES") {
        url = format!("{}/v1/traces", url.trim_end_matches('/'));
    }
    let is_usable = |url: &Uri| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.authority().is_some_and(|host| !host.as_str().contains('@'))
    };
    let url = url.parse().ok().filter(is_usable);
    let url =
        url.ok_or_else(|| format!("{name} is not a URL, or contains a password: write it as http://127.0.0.1:4318"))?;
    if let Some((name, _)) = either("PROTOCOL").filter(|(_, protocol)| protocol.eq_ignore_ascii_case("grpc")) {
        return Err(format!(
            "{name} is grpc, and FlexLog sends over HTTP: write http/json, and the collector's port for it"
        ));
    }
    let mut headers = HeaderMap::new();
    if let Some((name, list)) = either("HEADERS") {
        for (key, value) in pairs(&name, &list)? {
            let header = HeaderName::try_from(key).ok().zip(HeaderValue::try_from(value).ok());
            let (key, value) = header.ok_or_else(|| format!("{name} contains an invalid header: write NAME=VALUE"))?;
            headers.insert(key, value);
        }
    }
    let own = [("service.name", "flexlog"), ("service.version", env!("CARGO_PKG_VERSION"))];
    let mut resource = BTreeMap::from(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
    resource.extend(pairs("OTEL_RESOURCE_ATTRIBUTES", &get("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default())?);
    resource.extend(get("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
    Ok(Some(Settings { url, headers, resource, scope: "flexlog", connect_timeout: REQUEST_TIMEOUT, retry_pauses: &[] }))
}

/// Parses `list`, the value of the variable `name`, and percent-decodes its values.
fn pairs(name: &str, list: &str) -> Result<Vec<(String, String)>, String> {
    let pair = |pair: &str| {
        let (key, value) =
            pair.split_once('=').ok_or_else(|| format!("{name} is not a list of pairs: write KEY=VALUE,KEY=VALUE"))?;
        Ok((key.trim().to_owned(), percent_decode_str(value.trim()).decode_utf8_lossy().into_owned()))
    };
    list.split(',').filter(|pair| !pair.trim().is_empty()).map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", " http://127.0.0.1:4318/ ");

    fn read(variables: &[(&str, &str)]) -> Result<Option<Settings>, String> {
        super::read(|name| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn nothing_is_sent_unless_a_collector_is_named() {
        for variables in [
            &[][..],
            &[(ENDPOINT.0, "")],
            &[("OTEL_SERVICE_NAME", "log")],
            &[ENDPOINT, ("OTEL_SDK_DISABLED", "TRUE")],
            &[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")],
        ] {
            assert!(read(variables).unwrap().is_none(), "{variables:?}");
        }
    }

    #[test]
    fn the_variables_are_read_as_opentelemetry_specifies() {
        let headers = ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Basic%20YQ==, x-team = a,");
        let attributes = ("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,zone=a%2Cb");
        let settings = read(&[ENDPOINT, headers, attributes, ("OTEL_SERVICE_NAME", "log")]).unwrap().unwrap();
        assert_eq!(settings.url, "http://127.0.0.1:4318/v1/traces");
        assert!(settings.headers["authorization"] == "Basic YQ==" && settings.headers["x-team"] == "a");
        assert!(settings.resource["service.name"] == "log" && settings.resource["zone"] == "a,b");
        let settings = read(&[ENDPOINT, ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://localhost/spans")]);
        assert_eq!(settings.unwrap().unwrap().url, "https://localhost/spans");
    }

    #[test]
    fn errors_name_the_variable_without_its_value() {
        for wrong in [
            (ENDPOINT.0, "secret:4318"),
            (ENDPOINT.0, "http://ann:secret@localhost"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "secret"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "a=secret%0A"),
        ] {
            let message = read(&[wrong, ENDPOINT]).unwrap_err();
            assert!(
                message.starts_with(wrong.0) && message.contains("write") && !message.contains("secret"),
                "{message}"
            );
        }
    }
}
