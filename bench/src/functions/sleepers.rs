//! `functions --sleepers`: a worker with many sleeping calls: its memory, its pages, and how soon it restarts.

use std::time::{Duration, Instant};

use flexlog_functions::{Ctx, Error, Fun};
use flexlog_testkit::http;
use flexlog_testkit::process::{Process, Signal};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::OUTSTANDING;
use crate::measure::{Output, columns, runtime};
use crate::{Outcome, servers};

pub(super) const SLEEPER: Fun<usize, ()> = Fun::new("sleeper");
/// The last calls park after a minute.
const PARKING: Duration = Duration::from_secs(65);
/// The time for takeovers to show, after a restart.
const SETTLING: Duration = Duration::from_secs(3);
const EFFECTS: usize = 4;
/// The list of calls, with filters that all calls and that none pass.
const PAGES: [&str; 4] = ["/_/", "/_/?function=sleeper", "/_/?state=failing", "/_/?key=absent"];

pub(super) async fn sleeper(ctx: Ctx, bytes: usize) -> Result<(), Error> {
    for nth in 0..EFFECTS {
        // Random digits, since the log would compress a repeated text to nothing.
        let draft = move |_: String| async move {
            let parts = (0..bytes / EFFECTS / 32).map(|_| uuid::Uuid::new_v4().simple().to_string());
            Ok::<_, Error>(parts.collect::<String>())
        };
        ctx.run("draft", draft).arguments(&nth).await?;
    }
    ctx.sleep(Duration::from_secs(30 * 86_400)).await
}

pub(super) fn run(folder: &str, count: u64, bytes: usize, output: &Output) -> Outcome<()> {
    let mut worker = servers::start(&["functions-worker", folder])?;
    let began = Instant::now();
    runtime()?.block_on(start_calls(worker.address(), count, bytes))?;
    let calls_per_s = count as f64 / began.elapsed().as_secs_f64();
    std::thread::sleep(PARKING);
    let memory_mb = megabytes(&worker)?;
    let page_ms = slowest_page(&worker)?.as_secs_f64() * 1e3;
    let mut restarts = Vec::new();
    for (name, signal) in [("SIGTERM", Signal::TERM), ("SIGKILL", Signal::KILL)] {
        worker.end(signal);
        let began = Instant::now();
        worker = servers::start(&["functions-worker", folder])?;
        let response = http::request(worker.address(), "POST /steps/0", "", b"1")?;
        let first_call_s = began.elapsed().as_secs_f64();
        std::thread::sleep(SETTLING);
        let unfinished = metric(&worker, "unfinished_calls")?;
        if response.status != 200 || unfinished != count {
            return Err(format!("after {name}: status {}, and {unfinished} of {count} calls", response.status).into());
        }
        let replayed = metric(&worker, "takeovers_total")?;
        restarts.push(Restart { after: name, first_call_s, memory_mb: megabytes(&worker)?, replayed });
    }
    let report = json!({
        "calls": count, "journal_bytes": bytes, "calls_per_s": calls_per_s, "memory_mb": memory_mb,
        "page_ms": page_ms, "restarts": restarts,
    });
    output.tell(&report, || {
        columns([[
            ("sleeping calls", count.to_string()),
            ("started/s", format!("{calls_per_s:.0}")),
            ("MB", memory_mb.to_string()),
        ]]);
        columns([[("slowest page of calls, ms", format!("{page_ms:.0}"))]]);
        columns(restarts.iter().map(|restart| {
            [
                ("after", restart.after.to_owned()),
                ("first call, s", format!("{:.2}", restart.first_call_s)),
                ("MB", restart.memory_mb.to_string()),
                ("replayed", restart.replayed.to_string()),
            ]
        }));
    })
}

#[derive(serde::Serialize)]
struct Restart {
    after: &'static str,
    first_call_s: f64,
    memory_mb: u64,
    replayed: u64,
}

fn megabytes(worker: &Process) -> Outcome<u64> {
    Ok(servers::anonymous_bytes(worker.id())? / 1_000_000)
}

fn slowest_page(worker: &Process) -> Outcome<Duration> {
    let mut slowest = Duration::ZERO;
    for page in PAGES {
        let began = Instant::now();
        let response = http::request(worker.address(), &format!("GET {page}"), "", b"")?;
        if response.status != 200 {
            return Err(format!("{page} answers with status {}", response.status).into());
        }
        slowest = slowest.max(began.elapsed());
    }
    Ok(slowest)
}

fn metric(worker: &Process, name: &str) -> Outcome<u64> {
    let text = String::from_utf8(http::request(worker.address(), "GET /metrics", "", b"")?.body)?;
    let prefix = format!("flexlog_functions_{name} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(value.ok_or_else(|| format!("the worker has no metric {name}"))?.parse()?)
}

async fn start_calls(address: &str, count: u64, bytes: usize) -> Outcome<()> {
    let length = bytes.to_string().len();
    let request =
        format!("POST /sleeper?wait=no HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{bytes}");
    let caller = async |first: u64| {
        let mut stream = TcpStream::connect(address).await?;
        for _ in (first..count).step_by(OUTSTANDING) {
            stream.write_all(request.as_bytes()).await?;
            let mut response = Vec::with_capacity(1024);
            while !response.ends_with(b"}") {
                if stream.read_buf(&mut response).await? == 0 || !response.starts_with(b"HTTP/1.1 202") {
                    return Err(format!("{address} answers {}", String::from_utf8_lossy(&response)).into());
                }
            }
        }
        Outcome::Ok(())
    };
    futures::future::try_join_all((0..OUTSTANDING as u64).map(&caller)).await?;
    Ok(())
}
