//! The accept loop, on loopback.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::*;

const NEVER: Duration = Duration::from_secs(3600);
const DEADLINE: Duration = Duration::from_secs(30);

/// A server that answers a request for `/held` only when the test releases it.
struct Fixture {
    server: Server,
    held: mpsc::Receiver<oneshot::Sender<()>>,
}

impl Fixture {
    async fn start(config: Config) -> Self {
        let (hold, held) = mpsc::channel(8);
        let handler = Handler::new(move |request| {
            let hold = hold.clone();
            async move {
                if request.uri().path() == "/held" {
                    let (release, released) = oneshot::channel();
                    hold.send(release).await.unwrap();
                    released.await.unwrap();
                }
                response::text(StatusCode::OK, "done")
            }
        });
        Self { server: Server::spawn(bind("127.0.0.1:0").await.unwrap(), config, handler).unwrap(), held }
    }

    async fn send(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.server.address()).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    /// A busy connection, and the sender that releases its response.
    async fn hold(&mut self) -> (TcpStream, oneshot::Sender<()>) {
        let stream = self.send("GET /held HTTP/1.1\r\n\r\n").await;
        (stream, timeout(DEADLINE, self.held.recv()).await.unwrap().unwrap())
    }
}

const ONE_REQUEST: &str = "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

/// Everything that arrives until the server closes or resets the connection.
async fn until_closed(mut stream: TcpStream) -> String {
    let mut text = String::new();
    let result = timeout(DEADLINE, stream.read_to_string(&mut text)).await.unwrap();
    assert!(matches!(result.map_err(|error| error.kind()), Ok(_) | Err(io::ErrorKind::ConnectionReset)));
    text
}

#[tokio::test]
async fn a_new_connection_evicts_an_idle_one_but_not_a_busy_one() {
    let config = Config { connections: 2, evict_after: Duration::ZERO, idle_timeout: NEVER, ..Config::default() };
    let mut fixture = Fixture::start(config).await;
    let (mut busy, release) = fixture.hold().await;
    let idle = fixture.send("GET /unfinished").await;
    assert!(until_closed(fixture.send(ONE_REQUEST).await).await.ends_with("done"));
    assert_eq!(until_closed(idle).await, "");
    release.send(()).unwrap();
    busy.write_all(ONE_REQUEST.as_bytes()).await.unwrap();
    assert_eq!(until_closed(busy).await.matches("content-length: 4").count(), 2);
}

#[tokio::test]
async fn a_new_connection_is_closed_while_all_are_busy() {
    let mut fixture = Fixture::start(Config { connections: 1, when_full: WhenFull::Close, ..Config::default() }).await;
    let _busy = fixture.hold().await;
    assert_eq!(until_closed(fixture.send(ONE_REQUEST).await).await, "");
}

#[tokio::test]
async fn a_waiting_connection_is_served_when_a_slot_is_free() {
    let mut fixture = Fixture::start(Config { connections: 1, ..Config::default() }).await;
    let (busy, release) = fixture.hold().await;
    let waiting = fixture.send(ONE_REQUEST).await;
    assert!(timeout(10 * RETRY_INTERVAL, waiting.peek(&mut [0])).await.is_err(), "served beyond the limit");
    release.send(()).unwrap();
    assert!(until_closed(busy).await.ends_with("done"));
    assert!(until_closed(waiting).await.ends_with("done"));
}

#[tokio::test]
async fn the_idle_timeout_spares_busy_connections() {
    let mut fixture = Fixture::start(Config { idle_timeout: Duration::from_millis(500), ..Config::default() }).await;
    let (busy, release) = fixture.hold().await;
    assert_eq!(until_closed(fixture.send("GET /unfinished").await).await, "");
    release.send(()).unwrap();
    assert!(until_closed(busy).await.ends_with("done"));
}

#[tokio::test]
async fn shutdown_lets_an_open_request_finish() {
    let mut fixture = Fixture::start(Config::default()).await;
    let idle = fixture.send("").await;
    let (busy, release) = fixture.hold().await;
    let client = async {
        assert_eq!(until_closed(idle).await, "");
        release.send(()).unwrap();
        until_closed(busy).await
    };
    let ((), answer) = tokio::join!(fixture.server.stop(), client);
    assert!(answer.ends_with("done"), "{answer}");
}

#[tokio::test]
async fn the_policy_and_the_size_limit_are_enforced() {
    let fixture = Fixture::start(Config { buffer_bytes: 8192, ..Config::default() }).await;
    let answer = until_closed(fixture.send(&ONE_REQUEST.replace("localhost", "a.example")).await).await;
    assert!(answer.starts_with("HTTP/1.1 403") && answer.contains("'a.example'"), "{answer}");
    let answer = until_closed(fixture.send(&format!("{:a<8192}", "GET / HTTP/1.1\r\nName: ")).await).await;
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
}

#[cfg(all(feature = "http-client", feature = "metrics"))]
#[tokio::test]
async fn the_client_reads_metrics_and_health_from_a_monitoring_port() {
    use http_body_util::BodyExt as _;

    use crate::http::{client, metrics};

    let registry = prometheus::Registry::new();
    metrics::register(&registry, prometheus::IntCounter::new("calls_total", "Calls.")).unwrap().inc();
    let server = metrics::serve("127.0.0.1:0", move || registry.gather(), || Some("starting".to_owned()));
    let server = server.await.unwrap();
    let client = client::new("http", DEADLINE).unwrap();
    for (path, status, part) in [
        ("metrics", 200, "calls_total 1\n"),
        ("health", 200, r#"{"ok":true}"#),
        ("ready", 503, r#""why":"starting""#),
        ("other", 404, "/metrics"),
    ] {
        let response = client.get(format!("http://{}/{path}", server.address()).parse().unwrap()).await.unwrap();
        assert_eq!(response.status(), status, "{path}");
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert!(str::from_utf8(&body).unwrap().contains(part), "{body:?}");
    }
}
