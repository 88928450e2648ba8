//! Tokens of a real cluster, and requests from pages of other origins.

use std::io::Write as _;
use std::net::TcpStream;

use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flexlog_client::Client;
use flexlog_functions::{Ctx, Fun, Worker};
use flexlog_testkit::{Server, http, memory_folder, until};
use serde_json::json;

use crate::served::{ADD, add, assert_has, command, serve, start};

#[tokio::test(flavor = "multi_thread")]
async fn callers_and_operators_need_their_roles() {
    let data = memory_folder();
    let log = Server::start_at(data.path(), "127.0.0.1:0", &["--http", "none", "--replicas", "1"]);
    let secured = |worker: Worker| worker.require_tokens(Client::builder(), &log.address);
    let refusal = secured(Worker::local(memory_folder().path())).start().await.err().unwrap().to_string();
    assert_has(&refusal, &["rights are off", "flexlog rights enable"]);

    let admin = log.run(&["rights", "enable"]);
    let administer = |words: &[&str]| log.run(&[words, &["--token", admin.trim()]].concat());
    let token = |principal, role, prefix| {
        administer(&["role", "grant", principal, role, prefix]);
        administer(&["token", "create", principal]).trim().to_owned()
    };
    let shop = token("shop", "append", "functions/call/order/");
    let manager = token("manager", "append", "functions/promise/");
    let viewer = token("viewer", "read", "functions/admin/");
    let bearer = |token: &str| format!("Authorization: Bearer {token}");
    let [as_shop, as_manager, as_viewer, as_admin] = [&*shop, &manager, &viewer, admin.trim()].map(bearer);
    let order = async |ctx: Ctx, ()| ctx.promise::<i64>().1.await;
    let served = start(|worker| secured(worker).on(ADD, add).on(Fun::new("order"), order)).await;

    let id = served.begin("/order", &[&as_shop], "");
    let other = served.begin("/account.add/ann", &[&as_admin], "1");
    let promise = format!("POST /promises/{id}-0");
    let callers = ["POST /order", "POST /metrics", &format!("GET /calls/{id}"), &format!("POST /calls/{id}/cancel")];
    let operators = ["GET /_/", "GET /_/calls", "GET /_/ended", "GET /metrics", "POST /_/calls", "PUT /_/tables/t"];
    for request in callers.iter().chain(&operators).chain([&&*promise]) {
        served.refuses(request, &[], "", 401, &["needs a token", "Authorization: Bearer"]);
        served.refuses(request, &[&bearer("mistyped")], "", 401, &["unknown, revoked or expired"]);
    }
    served.refuses("POST /order", &["Authorization: Digest x"], "", 401, &["malformed"]);
    served.refuses("POST /order", &[&bearer(&"x".repeat(257))], "", 401, &["longer"]);
    for (request, token, name) in [
        ("POST /account.add/ann", &as_shop, "functions/call/account.add/"),
        ("POST /orders", &as_shop, "functions/call/orders/"),
        (&format!("GET /calls/{other}"), &as_shop, "functions/call/account.add/"),
        (&format!("POST /calls/{id}/cancel"), &as_manager, "functions/call/"),
        (&promise, &as_shop, "functions/promise/"),
        ("GET /_/calls", &as_shop, "functions/admin/"),
        (&format!("POST /_/calls/{id}"), &as_viewer, "functions/admin/"),
    ] {
        served.refuses(request, &[token], "1", 403, &[&format!("on '{name}'"), "flexlog role grant"]);
    }
    let paths = &served.ask("GET /openapi.json", &[&as_shop], "").1["paths"];
    assert!(paths["/order"].is_object() && paths["/account.add/{key}"].is_null(), "{paths}");
    assert_has(&log.fails(&["append", "functions", "--token", &shop], b"forged\n", 1), &["permission denied"]);

    // A browser asks for a password, and sends the token as that.
    let page = |headers: &str| http::request(&served.address, "GET /_/", headers, b"").unwrap();
    assert_has(&page("").head, &["www-authenticate: Basic"]);
    let password = BASE64_STANDARD.encode(format!("anything:{viewer}"));
    assert_eq!(page(&format!("Authorization: Basic {password}\r\n")).status, 200);
    let has_buttons = |token: &str| flexlog_testkit::text(&page(&format!("{token}\r\n")).body).contains(">Cancel<");
    assert_eq!([has_buttons(&as_viewer), has_buttons(&as_admin)], [false, true]);
    let confirmed = [&as_viewer, "Sec-Fetch-Site: same-origin"];
    served.refuses(&format!("POST /_/confirm?id={id}&do=kill"), &confirmed, "", 403, &["on 'functions/admin/'"]);
    assert_has(&served.command(&["ls"], 1), &["--token-file", "FLEXLOG_TOKEN"]);
    assert_has(&served.command(&["ls", "--token", &viewer], 0), &[&id]);
    assert_has(&command(&served.address, &["ls"], &[("FLEXLOG_TOKEN", &viewer)], 0), &[&id]);

    assert_eq!(served.ask(&promise, &[&as_manager], r#"{"done": 7}"#).0, 204);
    let result = || served.ask(&format!("GET /calls/{id}"), &[&as_shop], "");
    assert_eq!(result(), (200, json!(7)));
    assert_eq!(result(), (200, json!(7)), "the right is also found for an ended call");
    administer(&["token", "revoke", "--principal", "shop"]);
    until("the revocation", || result().0 == 401);
    log.kill();
    served.refuses("POST /order", &[&bearer("unseen")], "", 503, &["cannot check tokens"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_sends_a_token_from_its_environment_only_to_a_worker_that_asks() {
    let echo = async |headers: HeaderMap| {
        let error = json!({ "error": format!("received {:?}", headers.get(header::AUTHORIZATION)) });
        (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer realm=\"other\"")], axum::Json(error))
    };
    let address = serve(Router::new().fallback(echo)).await;
    assert_has(&command(&address, &["ls"], &[("FLEXLOG_TOKEN", "secret")], 1), &["received None"]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "secret\n").unwrap();
    let path = file.path().to_str().unwrap();
    assert_has(&command(&address, &["ls"], &[("FLEXLOG_TOKEN_FILE", path)], 1), &["received None"]);
    assert_has(&command(&address, &["ls", "--token-file", path], &[], 1), &["Bearer secret"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_another_origin_cannot_post_without_a_preflight() {
    let served = start(|mut worker| {
        worker.http_config().policy.origins = Some(vec!["https://app.example".to_owned()]);
        worker.on(ADD, add)
    })
    .await;
    let [origin, site] = ["Origin: https://other.example", "Sec-Fetch-Site: cross-site"];
    let id = "0".repeat(32);
    for request in ["POST /account.add/ann", &format!("POST /calls/{id}/cancel"), &format!("POST /promises/{id}-0")] {
        for headers in [&[origin][..], &[origin, site, "Content-Type: text/plain; application/json"]] {
            served.refuses(request, headers, "1", 403, &["another origin", "--http-origin"]);
        }
    }
    let allowed = [
        &[origin, site, "Content-Type: application/json"][..],
        &["Origin: https://app.example", site],
        &["Origin: https://proxy.example", "Sec-Fetch-Site: same-origin"],
    ];
    for (headers, balance) in allowed.into_iter().zip(1..) {
        assert_eq!(served.ask("POST /account.add/ann", headers, "1"), (200, json!(balance)));
    }
    assert_eq!(served.ask("GET /_/", &[site], "").0, 200, "a link from a dashboard works");
}

#[tokio::test(flavor = "multi_thread")]
async fn among_a_programs_own_routes_those_of_the_worker_refuse_unknown_hosts() {
    let folder = memory_folder();
    let functions = Worker::local(folder.path()).on(ADD, add).start().await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = functions.routes().route("/own", axum::routing::post(async || "own"));
    let requests = tokio::task::spawn_blocking(move || {
        for (path, host, status) in [
            ("account.add/ann", "localhost", 200),
            ("account.add/ann", "other.example", 403),
            ("own", "other.example", 200),
        ] {
            let mut stream = TcpStream::connect(address).unwrap();
            let head = format!("POST /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: 1\r\n");
            stream.write_all(format!("{head}\r\n1").as_bytes()).unwrap();
            assert_has(&std::io::read_to_string(stream).unwrap(), &[&format!("HTTP/1.1 {status}")]);
        }
    });
    tokio::select! {
        served = functions.serve_on(listener, routes) => panic!("the server has ended: {served:?}"),
        answered = requests => answered.unwrap(),
    }
}
