//! The store in a real Valkey or Redis server.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use flexlog_functions::Valkey;

use crate::cells::cell;
use crate::server::{Kind, Server, common_tests, folder, is_gone};

fn program() -> Option<&'static str> {
    let is_there = |name: &&str| Command::new(name).arg("--version").stdout(Stdio::null()).status().is_ok();
    ["valkey-server", "redis-server"].into_iter().find(is_there)
}

fn serve(folder: &Path, settings: &[&str]) -> Command {
    let mut command = Command::new(program().unwrap());
    command.current_dir(folder).args(["--port", "0", "--unixsocket"]).arg(folder.join("socket"));
    command.args(["--appendonly", "yes", "--appendfsync", "always"]);
    for setting in settings {
        let (name, value) = setting.split_once('=').unwrap();
        command.args([&format!("--{name}"), value]);
    }
    command
}

pub fn server() -> Option<Server> {
    if program().is_none() {
        flexlog_testkit::skipped("no Valkey or Redis server: apt-get install redis-server");
        return None;
    }
    Some(Server::start(folder(), KIND))
}

pub fn address(folder: &Path) -> String {
    format!("redis+unix://{}/socket", folder.display())
}

const KIND: Kind = Kind {
    command: serve,
    open: |folder, application| {
        let (address, application) = (address(folder), application.to_owned());
        Box::pin(async move { Ok(Arc::new(Valkey::open(&address, &application).await?) as _) })
    },
};

async fn run(server: &Server, command: &[&str]) {
    let client = redis::Client::open(address(server.folder.path())).unwrap();
    let mut connection = client.get_multiplexed_async_connection().await.unwrap();
    let mut call = redis::cmd(command[0]);
    for word in &command[1..] {
        call.arg(word);
    }
    call.query_async::<redis::Value>(&mut connection).await.unwrap();
}

common_tests!();

#[tokio::test]
async fn what_it_cannot_use_is_refused_by_name() {
    let Some(mut server) = server() else { return };
    let store = server.open("bank").await;
    assert_eq!(store.put("t", "a", cell(1, 1)).await, Ok(true));

    run(&server, &["HSET", "{flexlog:bank}:about", "format", "2"]).await;
    let why = server.refused("bank").await;
    assert!(why.contains("it has format 2, and this program knows 1: use a release"), "{why}");
    run(&server, &["FLUSHALL"]).await;
    is_gone(&*store).await;

    run(&server, &["ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-config"]).await;
    let reader = format!("{}?user=reader&pass=secret", address(server.folder.path()));
    let why = Valkey::open(&reader, "bank").await.unwrap_err().to_string();
    assert!(why.contains("its setting appendonly") && why.contains("+config|get"), "{why}");
    let why = Valkey::open("postgres://host", "bank").await.unwrap_err().to_string();
    assert!(why.contains("write redis://user:password@host:port"), "{why}");

    server.stop();
    let why = server.refused("bank").await;
    assert!(why.contains("is the server running"), "{why}");
}

#[tokio::test]
async fn a_server_that_may_lose_what_it_acknowledged_is_refused_also_after_a_restart() {
    let Some(mut server) = server() else { return };
    let store = server.open("bank").await;
    for wrong in
        ["appendonly=no", "appendfsync=everysec", "no-appendfsync-on-rewrite=yes", "maxmemory-policy=allkeys-lru"]
    {
        server.stop();
        server.start_again(&[wrong]);
        let (name, value) = wrong.split_once('=').unwrap();
        let expected = format!("the server's setting {name} is {value}: it would lose what it acknowledged");
        let why = server.refused("bank").await;
        assert!(why.contains(&expected), "{why}");
        // The first call may find the old connection broken.
        _ = store.get("t", "a").await;
        let why = store.put("t", "a", cell(1, 1)).await.unwrap_err().to_string();
        assert!(why.contains(&expected), "{why}");
    }
}
