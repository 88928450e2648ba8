//! The users' port: refusals, routes, CORS and health.

use std::process::Command;

use flexlog_testkit::require;

use crate::fixture::{ANY, Fixture, Process, Response, edge, exchange, greeter, request, run, until};

/// More than the buffers of both sockets hold.
const LARGE: usize = 16 << 20;

fn get(edge: &Process, host: &str, path: &str) -> Response {
    request(edge.address(), &format!("GET {path}"), &format!("host: {host}\r\n"), b"").unwrap()
}

/// The arguments in a response of `echo`, as the module got them.
fn arguments(list: &[&str]) -> String {
    let items: String = list.iter().map(|item| format!("{}\0\0\0{item}", item.len() as u8 as char)).collect();
    format!("GET{}\0\0\0{items}", list.len() as u8 as char)
}

#[test]
fn a_client_that_is_still_sending_gets_its_refusal() {
    let edge = edge("127.0.0.1:1", &["--http-host", "edge"]);
    let at = edge.address();
    let body = vec![b'x'; LARGE];
    request(at, "POST /d/hello", "", &body).unwrap().assert_matches(413, "object store");
    request(at, "POST /d", "", &body).unwrap().assert_matches(404, "no function is named");
    request(at, "POST /d/hello", "host: other\r\n", &body).unwrap().assert_matches(403, "unknown host");
    request(at, "POST /d/hello", &format!("cookie: {}\r\n", "x".repeat(LARGE)), b"").unwrap().assert_matches(431, "");

    let head = "POST /d/hello HTTP/1.1\r\nhost: edge\r\n";
    let chunked = format!("{head}transfer-encoding: chunked\r\n\r\n{LARGE:x}\r\n");
    let refused = exchange(at, &[chunked.as_bytes(), &body, b"\r\n0\r\n\r\n"].concat()).unwrap();
    refused.assert_matches(413, "object store");
    assert!(refused.head.contains("connection: close"), "{refused:?}");
    // The first response is the refusal, not `100 Continue`.
    let expecting = format!("{head}expect: 100-continue\r\ncontent-length: {LARGE}\r\n\r\n");
    exchange(at, expecting.as_bytes()).unwrap().assert_matches(413, "object store");

    let small = "POST /d HTTP/1.1\r\nhost: edge\r\ncontent-length: 100000\r\n\r\n";
    let next = "GET /~health HTTP/1.1\r\nhost: edge\r\nconnection: close\r\n\r\n";
    let both = exchange(at, &[small.as_bytes(), &body[..100_000], next.as_bytes()].concat()).unwrap();
    both.assert_matches(404, r#"{"ok":true}"#);
}

#[test]
fn a_url_and_headers_of_64_kib_are_accepted() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let edge = edge(primary.address(), &[]);
    let start = "GET /~health HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncookie: ";
    let head = format!("{start}{}\r\n\r\n", "x".repeat((64 << 10) - start.len() - 4));
    assert_eq!(exchange(edge.address(), head.as_bytes()).unwrap().status, 200);
}

#[test]
fn curl_gets_its_413_over_tls() {
    let Some(curl) = require("curl", "curl") else { return };
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(path("cert"), issued.cert.pem()).unwrap();
    std::fs::write(path("key"), issued.signing_key.serialize_pem()).unwrap();
    std::fs::write(path("body"), vec![b'x'; LARGE]).unwrap();
    let edge = edge("127.0.0.1:1", &["--tls-cert", &path("cert"), "--tls-key", &path("key")]);
    for header in ["Expect:", "Expect: 100-continue", "Transfer-Encoding: chunked"] {
        let mut command = Command::new(&curl);
        command.env_clear().args(["-q", "-sS", "-w", "%{http_code}", "--cacert", &path("cert"), "-H", header]);
        command.args(["--data-binary", &format!("@{}", path("body")), &format!("https://{}/d/f", edge.address())]);
        let output = command.output().unwrap();
        assert!(output.stdout.ends_with(b"object store\n413"), "{header}: {output:?}");
    }
}

#[test]
fn the_most_specific_route_wins_and_the_file_is_reloaded() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    fixture.deploy_greeter(primary.address(), "a", "first");
    fixture.deploy_greeter(primary.address(), "b", "second");
    let routes = "# The shop\nshop.example/* = b/hello\n\n*.shop.example/ = a/open\nshop.example/api/* = a/echo\n";
    let file = fixture.file("routes", routes.as_bytes());
    let flags = ["--routes", file.to_str().unwrap(), "--route", "/=a/hello", "--route", "shop.example/api/v2/*=a"];
    let open = edge(primary.address(), &[&flags[..], &["--http-host", "*"]].concat());
    get(&open, "any.example", "/").assert_matches(200, "first");
    get(&open, "any.example", "/b/hello").assert_matches(200, "second");
    get(&open, "any.example", "/other").assert_matches(404, "no function is named");
    get(&open, "SHOP.example.:8080", "/").assert_matches(200, "second");
    get(&open, "shop.example", "/apis").assert_matches(200, "second");
    get(&open, "shop.example", "/health").assert_matches(200, "second");
    get(&open, "shop.example", "/~health").assert_matches(200, r#""ok":true"#);
    get(&open, "shop.example", "/api").assert_matches(200, &arguments(&[]));
    get(&open, "shop.example", "/%61pi/x%2Fy/z?q").assert_matches(200, &arguments(&["x/y", "z"]));
    get(&open, "shop.example", "/api/v2/echo/x").assert_matches(200, &arguments(&["x"]));
    get(&open, "shop.example", "/api/v2/~system").assert_matches(404, "no function is named");
    assert!(get(&open, "eu.west.shop.example", "/").head.contains("own.example"));

    fixture.file("routes", b"shop.example/* = b/hello\nshop.example = a/hello\n");
    open.await_log("routes, line 2: write [HOST]/PATH");
    get(&open, "shop.example", "/").assert_matches(200, "second");
    fixture.file("routes", b"shop.example/* = a/hello\n");
    until("the file is reloaded", || get(&open, "shop.example", "/x").body == "first");

    let closed = edge(primary.address(), &["--route", "shop.example/=b/hello", "--routes-only"]);
    get(&closed, "shop.example", "/").assert_matches(200, "second");
    get(&closed, "shop.example", "/a/hello").assert_matches(404, "no route matches");
    get(&closed, "localhost", "/").assert_matches(404, "no route matches");
    get(&closed, "any.example", "/").assert_matches(403, "unknown host");
}

#[test]
fn a_kept_reply_stays_with_the_host_of_its_route() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    fixture.deploy_greeter(primary.address(), "d", "hi");
    let edge = edge(primary.address(), &["--route", "*.shop.example/*=d/echo"]);
    let post = |target: &str, host: &str, key: &str| {
        let headers = format!("host: {host}\r\nidempotency-key: {key:->16}\r\n");
        request(edge.address(), &format!("POST {target}"), &headers, b"").unwrap()
    };
    post("/x", "ann.shop.example", "routed").assert_matches(200, "ann.shop.example");
    post("/x", "ANN.shop.example:8080", "routed").assert_matches(200, "ann.shop.example");
    post("/x", "bob.shop.example", "routed").assert_matches(422, "another host");
    post("/d/echo", "localhost:1", "plain").assert_matches(200, "localhost:1");
    post("/d/echo", "localhost:2", "plain").assert_matches(200, "localhost:1");

    let absolute = post("http://ann.shop.example/x", "bob.shop.example", "absolute");
    absolute.assert_matches(200, "ann.shop.example");
    assert!(!absolute.body.contains("bob.shop.example"), "{absolute:?}");
}

#[test]
fn invalid_routes_are_refused_at_the_start() {
    for (flags, why) in [
        (&["--route", "/a"][..], "write [HOST]/PATH"),
        (&["--route", "/a=d"], "write [HOST]/PATH"),
        (&["--route", "/a*=d/f"], "only as its whole last segment"),
        (&["--route", "shop.example:80/=d/f"], "without a scheme or port"),
        (&["--route", "/=d.e/f"], "invalid name"),
        (&["--route", "/a/*=d/f", "--route", "/%61/*=d/g"], "two routes"),
        (&["--routes", "/nonexistent/routes"], "Correct --routes"),
        (&["--routes-only"], "would serve nothing"),
    ] {
        let error = run(&[&["edge", "--listen", ANY], flags].concat()).unwrap_err();
        assert!(error.contains(why), "{flags:?}: {error}");
    }
}

#[test]
fn pages_of_allowed_origins_can_read_errors_and_replies() {
    const APP: &str = "origin: https://app.example\r\n";
    const ALLOWED: &str = "access-control-allow-origin: https://app.example";
    let fixture = Fixture::new();
    let file = fixture.file("d.wasm", &greeter("hi", 0));
    let dev = fixture.dev(&file, &["--cors-origin", "https://app.example", "--cors-preflight", "--route", "/=d/hello"]);
    let send = |line, headers: &str, body: &[u8]| request(dev.address(), line, headers, body).unwrap();

    let asked = "access-control-request-method: PUT\r\naccess-control-request-headers: idempotency-key\r\n";
    let preflight = send("OPTIONS /d/hello", &format!("{APP}{asked}"), b"");
    preflight.assert_matches(204, "");
    for header in [ALLOWED, "allow-methods: PUT", "allow-headers: idempotency-key"] {
        assert!(preflight.head.contains(header), "{preflight:?}");
    }
    send("OPTIONS /d/hello", &format!("origin: https://other.example\r\n{asked}"), b"")
        .assert_matches(403, "--cors-origin");
    assert_eq!(dev.metric("calls_total"), 0.0);

    for (line, body, status) in
        [("GET /", &[][..], 200), ("OPTIONS /", &[], 200), ("GET /e/f", &[], 404), ("POST /", &vec![0; 300_000], 413)]
    {
        let response = send(line, APP, body);
        assert!(response.status == status && response.head.contains(ALLOWED), "{line}: {response:?}");
        assert!(response.head.contains("vary: origin") && !response.head.contains("credentials"));
    }
    assert!(!send("GET /e/f", "origin: https://other.example\r\n", b"").head.contains("access-control"));
    let own = send("GET /d/open", APP, b"");
    assert!(own.head.contains("https://own.example") && !own.head.contains(ALLOWED), "{own:?}");
}

#[test]
fn readiness_follows_the_connection_to_a_primary() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    fixture.deploy_greeter(primary.address(), "ready", "hi");
    let unused = edge(primary.address(), &[]);
    let used = edge(primary.address(), &["--cors-origin", "*"]);
    get(&used, "localhost", "/ready/hello").assert_matches(200, "hi");
    for edge in [&unused, &used] {
        until("the edge is ready", || get(edge, "localhost", "/ready").status == 200);
    }
    drop(primary);
    for edge in [&unused, &used] {
        until("the edge is not ready", || get(edge, "localhost", "/~ready").body.contains("no primary is reachable"));
        get(edge, "localhost", "/health").assert_matches(200, r#""ok":true"#);
    }
    let unavailable = get(&used, "localhost", "/other/hello");
    unavailable.assert_matches(503, "nothing was written");
    assert!(unavailable.head.contains("access-control-allow-origin: *"), "{unavailable:?}");
}
