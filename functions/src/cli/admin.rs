//! The command's client of a worker's admin routes.

use std::path::PathBuf;

use axum::http::{HeaderValue, Method, Request, Response, StatusCode, header};
use bytes::Bytes;
use clap::Args;
use flexlog_service::connect::{CONNECT_TIMEOUT, parse_token, read_token};
use flexlog_service::http::client::{self, error_chain};
use flexlog_service::variables;
use http_body_util::{BodyExt, Full};
use serde_json::Value;

use crate::Outcome;

/// How a worker asks for a token.
const CHALLENGE: &str = "Bearer realm=\"flexlog-functions\"";

#[derive(Args)]
pub(crate) struct Admin {
    /// The address of a worker's admin routes: HOST:PORT, or https://HOST:PORT.
    #[arg(long, global = true, env = "FLEXLOG_WORKER", default_value = "127.0.0.1:8080", value_name = "ADDRESS")]
    worker: String,
    /// Print JSON.
    #[arg(long, global = true)]
    pub json: bool,
    /// The token for a worker with --auth. Other users can see arguments: prefer a file, or FLEXLOG_TOKEN, which is
    /// sent only to a worker that asks for a token.
    #[arg(long, global = true, value_name = "SECRET", value_parser = parse_token)]
    token: Option<String>,
    /// A file that holds the token [default, if the worker asks for a token: FLEXLOG_TOKEN_FILE].
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

/// These variables are often set for the log, and `--worker` may name a server that must not see its token.
fn token_from_environment() -> Outcome<Option<String>> {
    match (variables::credential("FLEXLOG_TOKEN_FILE"), variables::credential("FLEXLOG_TOKEN")) {
        (Ok(Some(file)), _) => Ok(Some(read_token(file.as_ref())?)),
        (_, Ok(Some(token))) => Ok(Some(token)),
        (file, token) => Ok(file.and(token)?),
    }
}

fn asks_for_token(response: &Response<Bytes>) -> bool {
    let mut challenges = response.headers().get_all(header::WWW_AUTHENTICATE).iter();
    response.status() == StatusCode::UNAUTHORIZED && challenges.any(|challenge| challenge == CHALLENGE)
}

impl Admin {
    /// Sends a request to `/_/PATH`, without a body if that is `null`.
    pub async fn ask(&self, method: Method, path: &str, body: Value) -> Outcome<Value> {
        Ok(serde_json::from_slice(&self.ask_unparsed(method, path, body).await?).unwrap_or_default())
    }

    /// As [`Admin::ask`], for a reply that may be too large to be parsed as a whole.
    pub async fn ask_unparsed(&self, method: Method, path: &str, body: Value) -> Outcome<Bytes> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let mut token = match (&self.token, &self.token_file) {
            (None, Some(file)) => Some(read_token(file)?),
            (token, _) => token.clone(),
        };
        let mut response = self.send(&method, path, &body, token.as_deref()).await?;
        if token.is_none() && asks_for_token(&response) {
            token = token_from_environment()?;
            let advice = "the worker requires a token: pass --token-file FILE, or set FLEXLOG_TOKEN";
            response = self.send(&method, path, &body, Some(token.as_deref().ok_or(advice)?)).await?;
        }
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let (_, worker) = self.address();
        let other = format!("{worker} answers {status}, and is not a worker: name one with --worker ADDRESS");
        Err(body["error"].as_str().unwrap_or(&other).into())
    }

    /// The scheme, and the rest of the URL.
    fn address(&self) -> (&str, &str) {
        let url = self.worker.trim().trim_end_matches('/');
        url.strip_prefix("https://").map_or(("http", url.trim_start_matches("http://")), |rest| ("https", rest))
    }

    async fn send(&self, method: &Method, path: &str, body: &Bytes, token: Option<&str>) -> Outcome<Response<Bytes>> {
        let (scheme, worker) = self.address();
        let mut request = Request::builder().method(method).uri(format!("{scheme}://{worker}/_/{path}"));
        if let Some(token) = token {
            let value = HeaderValue::try_from(format!("Bearer {}", token.trim_start_matches('\u{feff}').trim()));
            let value = value.map_err(|_| "the token has control characters: copy it again")?;
            request = request.header(header::AUTHORIZATION, value);
        }
        let request = request.header(header::CONTENT_TYPE, "application/json").body(Full::new(body.clone()));
        let request =
            request.map_err(|_| format!("invalid address '{worker}': write it as --worker 127.0.0.1:8080"))?;
        let response = client::new(scheme, CONNECT_TIMEOUT)?.request(request).await.map_err(|error| {
            let why = error_chain(&error);
            format!("no worker answers at {worker}: start one, or name it with --worker ADDRESS ({why})")
        })?;
        let (head, body) = response.into_parts();
        Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
    }
}
