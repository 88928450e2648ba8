//! A worker's HTTP routes.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use flexlog_functions::{Ctx, Fun, Keyed};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::served::{ADD, add, start};

mod blocked;
mod bulk;
mod history;
mod operators;
mod pages;
mod traces;

const CALLS: Keyed<(), String> = Keyed::new("calls");
const GREET: Fun<String, String> = Fun::new("greet");
const ODD: Fun<i64, i64> = Fun::new("a/b {c} 🦀");

#[tokio::test(flavor = "multi_thread")]
async fn functions_are_called_by_http() {
    let (promised, mut promises) = mpsc::unbounded_channel();
    let asks = move |ctx: Ctx, ()| {
        let promised = promised.clone();
        async move {
            let (id, answer) = ctx.promise::<i64>();
            promised.send(id.to_string()).unwrap();
            answer.await
        }
    };
    let served = start(|worker| {
        let worker = worker.on(ADD, add).on(GREET, async |_, name: String| Ok(format!("hello {name}")));
        let worker = worker.on(CALLS, async |ctx, ()| Ok(ctx.key().to_owned())).on(ODD, async |_, n: i64| Ok(n + 1));
        worker.on(Fun::<(), i64>::new("ask"), asks)
    })
    .await;
    assert_eq!(served.ask("POST /greet", &[], "\"ann\""), (200, json!("hello ann")));
    // Names and keys may be any text.
    for (path, key) in
        [("a%2Fb%20c", "a/b c"), ("%F0%9F%A6%80", "🦀"), ("a+b", "a+b"), ("%25", "%"), ("calls", "calls")]
    {
        assert_eq!(served.ask(&format!("POST /calls/{path}"), &[], ""), (200, json!(key)));
    }
    assert_eq!(served.ask("POST /a%2Fb%20%7Bc%7D%20%F0%9F%A6%80", &[], "1"), (200, json!(2)));

    let once = ["Idempotency-Key: 🦀 1"];
    assert_eq!(served.ask("POST /account.add/ann", &once, "5"), (200, json!(5)));
    assert_eq!(served.ask("POST /account.add/ann", &once, "5"), (200, json!(5)));
    served.refuses("POST /account.add/ann", &once, "6", 409, &["idempotency key", "another input"]);
    let (status, begun) = served.ask("POST /account.add/ann?wait=no&after=1d", &[], "5");
    let id = begun["id"].as_str().unwrap();
    assert_eq!((status, served.ask(&format!("GET /calls/{id}?wait=no"), &[], "")), (202, (202, begun.clone())));
    let sent = Instant::now();
    let id = served.begin("/account.add/ann?after=1s", &[], "5");
    assert_eq!(served.ask(&format!("GET /calls/{id}"), &[], ""), (200, json!(10)));
    assert!(sent.elapsed() >= Duration::from_millis(990), "the call was not delayed");
    assert_eq!(served.ask(&format!("GET /calls/{id}?wait=no"), &[], ""), (200, json!(10)));

    for (answer, status, ended) in
        [(r#"{"done": 7}"#, 200, json!(7)), (r#"{"fail": "no time"}"#, 422, json!({ "error": "no time" }))]
    {
        let (_, begun) = served.ask("POST /ask?wait=no", &[], "");
        let promise = promises.recv().await.unwrap();
        let path = format!("POST /promises/{promise}");
        served.refuses(&path, &[], "7", 400, &["{\"done\": VALUE}", "{\"fail\": \"why\"}"]);
        assert_eq!(served.ask(&path, &[], answer), (204, Value::Null));
        assert_eq!(served.ask(&format!("GET /calls/{}", begun["id"].as_str().unwrap()), &[], ""), (status, ended));
        served.refuses(&path, &[], answer, 409, &["has ended"]);
    }

    // A call continues after its client has disconnected.
    let mut client = TcpStream::connect(&served.address).unwrap();
    client.write_all(b"POST /ask HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4\r\n\r\nnull").unwrap();
    let promise = promises.recv().await.unwrap();
    drop(client);
    assert_eq!(served.ask(&format!("POST /promises/{promise}"), &[], r#"{"done": 8}"#), (204, Value::Null));
    let (id, _) = promise.split_once('-').unwrap();
    assert_eq!(served.ask(&format!("GET /calls/{id}"), &[], ""), (200, json!(8)));
    let mut client = TcpStream::connect(&served.address).unwrap();
    write!(client, "GET /calls/{id} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    assert!(std::io::read_to_string(client).unwrap().contains("cache-control: no-store"));

    let large = format!("\"{}\"", "x".repeat(5 << 20));
    let unknown = "0".repeat(32);
    for (request, headers, body, status, parts) in [
        ("POST /greet", &[][..], &*large, 413, &["1048576 bytes"][..]),
        ("POST /greet", &[], "ann", 400, &["not valid JSON", "quotes"]),
        ("POST /greet", &[], "5", 400, &["'greet'", "expected a string"]),
        ("POST /greet", &[], "", 400, &["'greet'", "null"]),
        ("POST /gret", &[], "\"ann\"", 404, &["'gret'", "did you mean greet?"]),
        ("POST /flexlog.after", &[], "\"ann\"", 404, &["'flexlog.after'"]),
        ("POST /account.add", &[], "5", 400, &["needs a key", "POST /account.add/KEY"]),
        ("POST /account.add/", &[], "5", 400, &["needs a key", "POST /account.add/KEY"]),
        ("POST /greet/ann", &[], "5", 400, &["has no keys", "'ann'", "POST /greet"]),
        ("POST /account.add/a/b", &[], "5", 404, &["/account.add/a/b", "%2F"]),
        ("POST /account.add/%FF", &[], "5", 400, &["UTF-8"]),
        ("POST /greet?wiat=no", &[], "\"ann\"", 400, &["'wiat'", "did you mean wait?"]),
        ("POST /greet?key=ann", &[], "\"ann\"", 400, &["'key'", "expected one of after, wait"]),
        ("POST /greet?wait=no&wait=yes", &[], "\"ann\"", 400, &["'wait' twice"]),
        ("POST /greet?wait=perhaps", &[], "\"ann\"", 400, &["wait=perhaps"]),
        ("POST /greet?after=6M", &[], "\"ann\"", 400, &["6min"]),
        ("POST /greet", &["Idempotency-Key: 1", "Idempotency-Key: 2"], "\"ann\"", 400, &["two Idempotency-Keys"]),
        ("POST /greet", &["Idempotency-Key:"], "\"ann\"", 400, &["Idempotency-Key is empty"]),
        ("GET /greet", &[], "", 405, &["GET /greet", "POST"]),
        ("GET /", &[], "", 404, &["GET /openapi.json"]),
        ("GET /calls/17", &[], "", 400, &["'17'", "32 hexadecimal digits"]),
        (&format!("GET /calls/{unknown}"), &[], "", 404, &[&unknown]),
        (&format!("POST /promises/{unknown}-0"), &[], "{\"done\": 1}", 404, &[&unknown]),
    ] {
        served.refuses(request, headers, body, status, parts);
    }
    let (_, described) = served.ask("GET /openapi.json", &[], "");
    let paths: Vec<_> = described["paths"].as_object().unwrap().keys().map(String::as_str).collect();
    let odd = "/a%2Fb%20%7Bc%7D%20%F0%9F%A6%80";
    let expected = [
        odd,
        "/account.add/{key}",
        "/ask",
        "/calls/{id}",
        "/calls/{id}/cancel",
        "/calls/{id}/messages/{name}",
        "/calls/{id}/signals/{name}",
        "/greet",
        "/promises/{id}",
        "/{function}/{key}/messages/{name}",
        "/{function}/{key}/signals/{name}",
    ];
    assert_eq!(paths, expected);
}
