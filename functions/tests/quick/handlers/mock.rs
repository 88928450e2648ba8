//! Handlers of both protocol versions, in this process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::serve::ListenerExt;
use flexlog_testkit::{free_port, until};
use futures::StreamExt;
use futures::channel::mpsc;
use parking_lot::Mutex;
use ring::hmac;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::served::Served;

pub const KEY: &str = "0123456789abcdef";
const CONTENT_TYPE: &str = "application/vnd.flexlog.functions.v2";

pub fn mac(key: &str, text: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), text.as_bytes());
    tag.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A server that can close its port, and open it again.
#[derive(Clone)]
pub struct Port {
    pub address: String,
    pub connections: Arc<AtomicUsize>,
    closed: Arc<Notify>,
}

impl Port {
    pub fn new() -> Self {
        Self { address: format!("127.0.0.1:{}", free_port()), connections: Arc::default(), closed: Arc::default() }
    }

    pub fn url(&self) -> String {
        format!("http://{}/", self.address)
    }

    pub async fn open(&self, routes: Router) {
        let Self { connections, closed, .. } = self.clone();
        let listener = TcpListener::bind(&self.address).await.unwrap().tap_io(move |stream| {
            connections.fetch_add(1, Ordering::Relaxed);
            stream.set_nodelay(true).unwrap();
        });
        let routes = routes.layer(axum::extract::DefaultBodyLimit::disable());
        let closed = async move { closed.notified().await };
        tokio::spawn(async { axum::serve(listener, routes).with_graceful_shutdown(closed).await });
    }

    /// Open requests still get their responses.
    pub fn close(&self) {
        self.closed.notify_one();
        tokio::task::block_in_place(|| {
            until("the port is closed", || std::net::TcpStream::connect(&self.address).is_err());
        });
    }
}

/// Routes of a version-1 handler, whose code maps a request to a response.
pub fn version_1_routes<R: IntoResponse>(code: impl Fn(Value) -> R + Send + Sync + 'static) -> Router {
    let code = Arc::new(code);
    let answer = async move |body: String| code(serde_json::from_str(&body).unwrap()).into_response();
    Router::new().route("/", post(answer))
}

pub async fn version_1<R: IntoResponse>(code: impl Fn(Value) -> R + Send + Sync + 'static) -> String {
    let port = Port::new();
    port.open(version_1_routes(code)).await;
    port.url()
}

/// The version-1 reply of a function that makes these operations one after another. Its result is the last answer.
pub fn in_turn(request: &Value, operations: &[Value]) -> String {
    let answers = request["answers"].as_array().unwrap();
    let reply = match (answers.last(), operations.get(answers.len())) {
        (Some(last), _) if last.get("fail").is_some() => json!({ "fail": last["fail"] }),
        (_, Some(next)) => json!({ "do": [next] }),
        (last, None) => json!({ "done": last.map(|last| &last["done"]) }),
    };
    reply.to_string()
}

/// Starts a call, and returns its id.
pub fn begin(served: &Served, function: &str, input: &Value) -> String {
    let (status, begun) = served.ask(&format!("POST /{function}?wait=no"), &[], &input.to_string());
    begun["id"].as_str().unwrap_or_else(|| panic!("{status} {begun}")).to_owned()
}

pub fn result(served: &Served, id: &str) -> (u16, Value) {
    served.ask(&format!("GET /calls/{id}"), &[], "")
}

/// Waits until the list of calls has this text.
pub fn listed(served: &Served, text: &str) -> String {
    list_when(served, text, |calls| calls.contains(text))
}

/// Waits until the list of calls has `label` before a number of at least `least`. A poll could miss an exact count.
pub fn counted(served: &Served, label: &str, least: u32) -> String {
    let number = |rest: &str| rest.split([':', ' ']).next()?.parse::<u32>().ok();
    list_when(served, &format!("{label}{least} or more"), |calls| {
        calls.split(label).skip(1).filter_map(number).any(|count| count >= least)
    })
}

fn list_when(served: &Served, what: &str, holds: impl Fn(&str) -> bool) -> String {
    until(what, || {
        let calls = served.ask("GET /_/calls", &[], "").1.to_string();
        if holds(&calls) { Ok(calls) } else { Err(calls) }
    })
}

/// A version-2 handler. The input of each of its functions is a list of *stages*: lists of operations that are made
/// together and then awaited. The result is the handler's name, and the answers of the last stage.
///
/// An effect's name is the JSON of its report, by default `{"done": NUMBER}`. One called `hang` never reports.
pub struct Mock {
    pub port: Port,
    pub state: Mutex<State>,
}

#[derive(Default)]
pub struct State {
    pub name: &'static str,
    pub manifest: Value,
    pub key: Option<&'static str>,
    /// Changes the code: a stage that comes before those of the input.
    pub prelude: Option<Value>,
    /// Replaces the replies to `start`.
    pub garbage: Option<Vec<u8>>,
    /// Closes the port at the next `start`.
    pub closes: bool,
    /// Replaces the status and the body of each response to a request with an attempt.
    pub gateway: Option<(StatusCode, &'static str)>,
    pub requests: usize,
    pub open_requests: usize,
    pub most_open_requests: usize,
    pub bytes: usize,
    pub traceparent: Option<String>,
    /// All messages except answers.
    pub received: Vec<Value>,
    /// The names of the attempts that were made.
    pub attempts: Vec<String>,
}

impl State {
    pub fn count(&self, kind: &str) -> usize {
        self.received.iter().filter(|message| message.get(kind).is_some()).count()
    }
}

pub fn manifest(is_streaming: bool, functions: &[&str]) -> Value {
    let functions: Vec<_> = functions.iter().map(|name| json!({ "name": name, "keyed": name.contains('.') })).collect();
    json!({ "protocol": 2, "sdk": "mock/1", "streaming": is_streaming, "functions": functions })
}

impl Mock {
    /// A handler whose port is still closed.
    pub fn new(name: &'static str, manifest: Value) -> Arc<Self> {
        Arc::new(Self { port: Port::new(), state: Mutex::new(State { name, manifest, ..State::default() }) })
    }

    /// A handler with the function `run`.
    pub async fn start(is_streaming: bool) -> Arc<Self> {
        Self::new("mock", manifest(is_streaming, &["run"])).open().await
    }

    pub async fn open(self: &Arc<Self>) -> Arc<Self> {
        let this = Arc::clone(self);
        let respond = async move |headers, mut body: Body| {
            let gateway = this.state.lock().gateway;
            if let Some(response) = gateway {
                let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
                if String::from_utf8_lossy(&bytes).contains(r#"{"attempt":"#) {
                    return response.into_response();
                }
                body = bytes.into();
            }
            this.respond(&headers, body)
        };
        self.port.open(Router::new().route("/", post(respond))).await;
        Arc::clone(self)
    }

    pub fn url(&self) -> String {
        self.port.url()
    }

    fn respond(self: Arc<Self>, headers: &HeaderMap, body: Body) -> Response {
        assert_eq!(headers[header::CONTENT_TYPE], CONTENT_TYPE);
        let text = |name| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        let mut state = self.state.lock();
        let mut chain = None;
        if let Some(key) = state.key {
            let signature = text("flexlog-signature").unwrap_or_default();
            let parts: BTreeMap<_, _> = signature.split(',').filter_map(|part| part.split_once('=')).collect();
            if parts.is_empty() || parts["v2"] != mac(key, &format!("v2.{}.{}", parts["t"], parts["n"])) {
                return (StatusCode::UNAUTHORIZED, "wrong signature").into_response();
            }
            chain = Some((key, parts["v2"].to_owned()));
        }
        state.traceparent = text("traceparent");
        state.requests += 1;
        state.open_requests += 1;
        state.most_open_requests = state.most_open_requests.max(state.open_requests);
        drop(state);
        let (replies, lines) = mpsc::unbounded();
        tokio::spawn(Run { mock: self, replies, chain, function: Function::default(), hanging: 0 }.serve(body));
        ([(header::CONTENT_TYPE, CONTENT_TYPE)], Body::from_stream(lines.map(Ok::<_, !>))).into_response()
    }
}

#[derive(Default)]
struct Function {
    stages: std::vec::IntoIter<Vec<Value>>,
    operations: usize,
    open: usize,
    answers: BTreeMap<u64, Value>,
    has_ended: bool,
}

/// One request.
struct Run {
    mock: Arc<Mock>,
    replies: mpsc::UnboundedSender<Vec<u8>>,
    chain: Option<(&'static str, String)>,
    function: Function,
    hanging: usize,
}

impl Run {
    async fn serve(mut self, body: Body) {
        let (mut chunks, mut buffer) = (body.into_data_stream(), Vec::new());
        while let Some(Ok(chunk)) = chunks.next().await {
            self.mock.state.lock().bytes += chunk.len();
            buffer.extend_from_slice(&chunk);
            let complete = buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            for line in String::from_utf8(buffer.drain(..complete).collect()).unwrap().lines() {
                self.on_line(line);
            }
        }
        self.mock.state.lock().open_requests -= 1;
        if self.hanging > 0 {
            std::future::pending().await
        }
    }

    fn send(&self, line: &str) {
        self.mock.state.lock().bytes += line.len() + 1;
        _ = self.replies.unbounded_send(format!("{line}\n").into());
    }

    fn on_line(&mut self, mut line: &str) {
        if line.is_empty() {
            return self.send("");
        }
        if let Some((key, previous)) = &mut self.chain {
            *previous = mac(key, &format!("{previous}{}", &line[65..]));
            assert_eq!(line[..65], format!("{previous} "));
        }
        line = &line[line.find('[').unwrap()..];
        for message in serde_json::from_str::<Vec<Value>>(line).unwrap() {
            if !self.function.has_ended {
                self.on_message(message);
            }
        }
    }

    fn on_message(&mut self, message: Value) {
        let (kind, fields) = message.as_object().unwrap().iter().next().unwrap();
        let mock = Arc::clone(&self.mock);
        if kind != "answer" {
            mock.state.lock().received.push(message.clone());
        }
        match &**kind {
            "describe" => {
                let manifest = mock.state.lock().manifest.clone();
                self.send(&json!({ "manifest": manifest }).to_string());
            }
            "start" => self.start(fields),
            "answer" => {
                if fields["cancellation"] == true {
                    self.send(r#"{"observed":{}}"#);
                }
                let answer = fields.get("done").unwrap_or(&fields["fail"]).clone();
                self.function.answers.insert(fields["op"].as_u64().unwrap(), answer);
                self.function.open -= 1;
                self.take_turn(fields["eager"] == true);
            }
            "attempt" => self.attempt(&fields["op"], &fields["number"], fields["name"].as_str().unwrap()),
            "abort" => self.hanging -= 1,
            _ => panic!("{message}"),
        }
    }

    fn start(&mut self, start: &Value) {
        let mut state = self.mock.state.lock();
        let (garbage, prelude, closes) =
            (state.garbage.clone(), state.prelude.clone(), std::mem::take(&mut state.closes));
        drop(state);
        if closes {
            self.mock.port.close();
        }
        if let Some(garbage) = garbage {
            _ = self.replies.unbounded_send(garbage);
            return;
        }
        let stages = prelude.iter().chain(start["input"].as_array().into_iter().flatten());
        self.function.stages = stages.map(|stage| stage.as_array().unwrap().clone()).collect::<Vec<_>>().into_iter();
        self.take_turn(start["eager"] == true);
    }

    fn take_turn(&mut self, is_eager: bool) {
        if self.function.open > 0 {
            return self.send(r#"{"idle":{}}"#);
        }
        let answers: Vec<_> = std::mem::take(&mut self.function.answers).into_values().collect();
        let Some(stage) = self.function.stages.next() else {
            let name = self.mock.state.lock().name;
            self.function.has_ended = true;
            self.send(&json!({ "end": { "done": [name, answers] } }).to_string());
            return self.replies.close_channel();
        };
        let mut started = Vec::new();
        for mut operation in stage {
            let (kind, fields) = operation.as_object_mut().unwrap().iter_mut().next().unwrap();
            fields["op"] = json!(self.function.operations);
            if is_eager && kind == "effect" && fields["retry"]["attempts"].is_null() {
                fields["started"] = json!(true);
                started.push(fields.clone());
            }
            let lost_race = fields["dropped"] == true;
            self.send(&operation.to_string());
            if lost_race {
                self.send(&json!({ "drop": { "op": self.function.operations } }).to_string());
            } else {
                self.function.open += 1;
            }
            self.function.operations += 1;
        }
        self.send(r#"{"idle":{}}"#);
        started.iter().for_each(|effect| self.attempt(&effect["op"], &json!(1), effect["name"].as_str().unwrap()));
    }

    fn attempt(&mut self, op: &Value, number: &Value, name: &str) {
        self.mock.state.lock().attempts.push(name.to_owned());
        if name == "hang" {
            self.hanging += 1;
            return;
        }
        let mut report = serde_json::from_str(name).unwrap_or_else(|_| json!({ "done": number }));
        report["op"] = op.clone();
        report["number"] = number.clone();
        self.send(&json!({ "attempted": report }).to_string());
    }
}
