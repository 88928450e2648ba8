//! The users' port: refusals, routes, CORS and health.

use std::process::Command;

use flexlog_testkit::require;

use crate::rig::{ANY, Process, Response, Rig, edge, exchange, greeter, request, run, until};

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
    let (at, body) = (edge.address(), vec![b'x'; LARGE]);
    request(at, "POST /d/hello", "", &body).unwrap().is(413, "object store");
    request(at, "POST /d", "", &body).unwrap().is(404, "no function is named");
    request(at, "POST /d/hello", "host: other\r\n", &body).unwrap().is(403, "unknown host");
    request(at, "POST /d/hello", &format!("cookie: {}\r\n", "x".repeat(LARGE)), b"").unwrap().is(431, "");

    let head = "POST /d/hello HTTP/1.1\r\nhost: edge\r\n";
    let chunked = format!("{head}transfer-encoding: chunked\r\n\r\n{LARGE:x}\r\n");
    let refused = exchange(at, &[chunked.as_bytes(), &body, b"\r\n0\r\n\r\n"].concat()).unwrap();
    refused.is(413, "object store");
    assert!(refused.head.contains("connection: close"), "{refused:?}");
    // The first response is the refusal, not `100 Continue`.
    let expecting = format!("{head}expect: 100-continue\r\ncontent-length: {LARGE}\r\n\r\n");
    exchange(at, expecting.as_bytes()).unwrap().is(413, "object store");

    let small = "POST /d HTTP/1.1\r\nhost: edge\r\ncontent-length: 100000\r\n\r\n";
    let next = "GET /~health HTTP/1.1\r\nhost: edge\r\nconnection: close\r\n\r\n";
    let both = exchange(at, &[small.as_bytes(), &body[..100_000], next.as_bytes()].concat()).unwrap();
    both.is(404, r#"{"ok":true}"#);
}

#[test]
fn the_url_and_headers_are_limited_to_64_kib() {
    let rig = Rig::new();
    let primary = rig.primary(&[]);
    let edge = edge(primary.address(), &[]);
    for (bytes, status) in [(64 << 10, 200), ((64 << 10) + 1, 431), (70_000, 431), (100_000, 431)] {
        let start = "GET /~health HTTP/1.1\r\nhost: edge\r\nconnection: close\r\ncookie: ";
        let head = format!("{start}{}\r\n\r\n", "x".repeat(bytes - start.len() - 4));
        assert_eq!(exchange(edge.address(), head.as_bytes()).unwrap().status, status, "{bytes} bytes");
    }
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
    let rig = Rig::new();
    let primary = rig.primary(&[]);
    rig.deploy_greeter(primary.address(), "a", "first");
    rig.deploy_greeter(primary.address(), "b", "second");
    let routes = "# The shop\nshop.example/* = b/hello\n\n*.shop.example/ = a/open\nshop.example/api/* = a/echo\n";
    let file = rig.file("routes", routes.as_bytes());
    let flags = ["--routes", file.to_str().unwrap(), "--route", "/=a/hello", "--route", "shop.example/api/v2/*=a"];
    let open = edge(primary.address(), &flags);
    get(&open, "any.example", "/").is(200, "first");
    get(&open, "any.example", "/b/hello").is(200, "second");
    get(&open, "any.example", "/other").is(404, "no function is named");
    get(&open, "SHOP.example.:8080", "/").is(200, "second");
    get(&open, "shop.example", "/apis").is(200, "second");
    get(&open, "shop.example", "/health").is(200, "second");
    get(&open, "shop.example", "/~health").is(200, r#""ok":true"#);
    get(&open, "shop.example", "/api").is(200, &arguments(&[]));
    get(&open, "shop.example", "/%61pi/x%2Fy/z?q").is(200, &arguments(&["x/y", "z"]));
    get(&open, "shop.example", "/api/v2/echo/x").is(200, &arguments(&["x"]));
    get(&open, "shop.example", "/api/v2/~system").is(404, "no function is named");
    assert!(get(&open, "eu.west.shop.example", "/").head.contains("own.example"));

    rig.file("routes", b"shop.example/* = b/hello\nshop.example = a/hello\n");
    open.await_log("routes, line 2: write [HOST]/PATH");
    get(&open, "shop.example", "/").is(200, "second");
    rig.file("routes", b"shop.example/* = a/hello\n");
    until("the file is reloaded", || get(&open, "shop.example", "/x").body == "first");

    let closed = edge(primary.address(), &["--route", "shop.example/=b/hello", "--routes-only"]);
    get(&closed, "shop.example", "/").is(200, "second");
    get(&closed, "shop.example", "/a/hello").is(404, "no route matches");
    get(&closed, "any.example", "/").is(404, "no route matches");
}

#[test]
fn a_kept_reply_stays_with_the_host_of_its_route() {
    let rig = Rig::new();
    let primary = rig.primary(&[]);
    rig.deploy_greeter(primary.address(), "d", "hi");
    let edge = edge(primary.address(), &["--route", "*.shop.example/*=d/echo"]);
    let post = |target: &str, host: &str, key: &str| {
        let headers = format!("host: {host}\r\nidempotency-key: {key:->16}\r\n");
        request(edge.address(), &format!("POST {target}"), &headers, b"").unwrap()
    };
    post("/x", "ann.shop.example", "routed").is(200, "ann.shop.example");
    post("/x", "ANN.shop.example:8080", "routed").is(200, "ann.shop.example");
    post("/x", "bob.shop.example", "routed").is(422, "another host");
    post("/d/echo", "one.example", "plain").is(200, "one.example");
    post("/d/echo", "two.example", "plain").is(200, "one.example");

    let absolute = post("http://ann.shop.example/x", "bob.shop.example", "absolute");
    absolute.is(200, "ann.shop.example");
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
    let rig = Rig::new();
    let file = rig.file("d.wasm", &greeter("hi", 0));
    let dev = rig.dev(&file, &["--cors-origin", "https://app.example", "--cors-preflight", "--route", "/=d/hello"]);
    let send = |line, headers: &str, body: &[u8]| request(dev.address(), line, headers, body).unwrap();

    let asked = "access-control-request-method: PUT\r\naccess-control-request-headers: idempotency-key\r\n";
    let preflight = send("OPTIONS /d/hello", &format!("{APP}{asked}"), b"");
    preflight.is(204, "");
    for header in [ALLOWED, "allow-methods: PUT", "allow-headers: idempotency-key"] {
        assert!(preflight.head.contains(header), "{preflight:?}");
    }
    send("OPTIONS /d/hello", &format!("origin: https://other.example\r\n{asked}"), b"").is(403, "--cors-origin");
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
    let rig = Rig::new();
    let primary = rig.primary(&[]);
    rig.deploy_greeter(primary.address(), "ready", "hi");
    let (unused, used) = (edge(primary.address(), &[]), edge(primary.address(), &["--cors-origin", "*"]));
    get(&used, "edge", "/ready/hello").is(200, "hi");
    for edge in [&unused, &used] {
        until("it is ready", || get(edge, "edge", "/ready").status == 200);
    }
    drop(primary);
    for edge in [&unused, &used] {
        until("it is not ready", || get(edge, "edge", "/~ready").body.contains("no primary is reachable"));
        get(edge, "edge", "/health").is(200, r#""ok":true"#);
    }
    let unavailable = get(&used, "edge", "/other/hello");
    unavailable.is(503, "nothing was written");
    assert!(unavailable.head.contains("access-control-allow-origin: *"), "{unavailable:?}");
}
