//! A worker with its own log in this process, served by HTTP.

use axum::Router;
use flexlog_functions::{Ctx, Error, Filter, Fun, Functions, Id, Keyed, Table, Worker};
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::support::ask;

pub const ADD: Keyed<i64, i64> = Keyed::new("account.add");
const WAITS: Keyed<(), i64> = Keyed::new("waits");
const BREAKS: Fun<(), i64> = Fun::new("breaks");
const MARKUP: &str = "<img src=x><script>document.title='ran'</script>";
const BALANCE: Table<i64> = Table::new("balance");

pub async fn add(ctx: Ctx, amount: i64) -> Result<i64, Error> {
    let balance = ctx.read(&BALANCE, ctx.key()).await?.unwrap_or(0) + amount;
    if balance < 0 {
        return Err(Error::failed("too little money"));
    }
    ctx.write(&BALANCE, ctx.key(), &balance).await?;
    Ok(balance)
}

pub async fn serve(routes: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async { axum::serve(listener, routes).await });
    address
}

pub struct Served {
    pub functions: Functions,
    pub address: String,
    _folder: TempDir,
}

/// Serves these functions.
pub async fn start(with: impl FnOnce(Worker) -> Worker) -> Served {
    let folder = tempfile::tempdir().unwrap();
    let functions = with(Worker::local(folder.path())).start().await.unwrap();
    Served { address: serve(functions.routes().merge(functions.admin_routes())).await, functions, _folder: folder }
}

impl Served {
    pub fn ask(&self, request: &str, headers: &[&str], body: &str) -> (u16, Value) {
        let (status, body) = ask(&self.address, request, headers, body.as_bytes()).unwrap();
        (status, serde_json::from_str(&body).unwrap_or(Value::Null))
    }

    /// It is refused with this status, and a text that has all this.
    pub fn refuses(&self, request: &str, headers: &[&str], body: &str, status: u16, says: &[&str]) {
        let (was, said) = self.ask(request, headers, body);
        let error = said["error"].as_str().unwrap_or_else(|| panic!("{request}: {was} {said}"));
        assert_eq!(was, status, "{request}: {error}");
        assert!(says.iter().all(|part| error.contains(part)), "{request}: {error}");
    }
}

pub fn assert_has(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "no '{part}' in {text}"));
}

/// A call that is stuck, one that waits for a promise, and one that waits for the key of that.
pub async fn three_calls() -> (Served, [Id; 3]) {
    let breaks = async |ctx: Ctx, ()| {
        let found = ctx.run("look", async |_| Ok::<_, String>(0)).await?;
        assert!(found > 0, "{MARKUP}");
        Ok(found)
    };
    let (tell, mut told) = mpsc::unbounded_channel();
    let served = start(|worker| {
        let worker = worker.version(1).on(BREAKS, async |_, ()| Ok(1)).on_stuck(move |stuck| _ = tell.send(stuck.id));
        worker.version(2).on(BREAKS, breaks).on(ADD, add).on(WAITS, async |ctx, ()| ctx.promise().1.await)
    })
    .await;
    let wait = async || served.functions.call(WAITS.key(MARKUP), &()).id().await.unwrap();
    let ids = [served.functions.call(BREAKS, &()).id().await.unwrap(), wait().await, wait().await];
    assert_eq!(told.recv().await, Some(ids[0]));
    while !served.functions.list(Filter::default()).await.unwrap()[1].waits_for.starts_with("promise") {}
    (served, ids)
}
