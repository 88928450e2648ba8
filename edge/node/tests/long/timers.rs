//! Alarms and expiring keys through a checkpoint and a crash of their leader.

use crate::board_client::{module, texts};
use crate::fixture::{Fixture, deploy, edge, request, until};

const ALARMS: usize = 20;

#[test]
fn each_timer_fires_once_although_the_leader_is_killed() {
    let fixture = Fixture::new();
    let options = ["--checkpoint-kib", "1"];
    // No other test uses the log's host, so the port stays free for the successor.
    let (host, _) = fixture.address.rsplit_once(':').unwrap();
    let leader = fixture.primary_at(&format!("{host}:0"), &options);
    let address = leader.address().to_owned();
    deploy(&address, "board", module(), &[]).unwrap();
    let edge = edge(&address, &[]);
    // While no primary leads, a call ends with 503 or 504.
    let send = |method: &str, path: &str, headers: &str, body: &[u8]| {
        let attempt = || request(edge.address(), &format!("{method} /board/{path}"), headers, body);
        until("the call is answered", || attempt().filter(|response| response.status < 500))
    };
    let get = |path| send("GET", path, "", b"");
    let post = |path: &str, body: &str| {
        send("POST", path, &format!("idempotency-key: {path:->16}\r\n"), body.as_bytes()).assert_matches(200, "");
    };

    post("pin/t/kept?for_ms=3600000", "kept");
    post("schedule/later/1?in_ms=3600000", "pending");
    // A checkpoint is written once the log has outgrown the data. The second began after the writes above.
    let before = leader.metric("checkpoint");
    until("two checkpoints are written", || {
        send("POST", "pin/filler/1", "", &[b'.'; 200_000]);
        (leader.metric("checkpoint") >= before + 2.0).then_some(())
    });
    // Some of these fire before the leader dies, and some after.
    for nth in 0..ALARMS {
        post(&format!("schedule/a/{nth:02}?in_ms={}", nth * 50), "x");
    }
    post("pin/t/expired?for_ms=1000", "expired");
    drop(leader);
    let _successor = fixture.primary_at(&address, &options);

    let published = until("all alarms fire", || Some(texts(&get("notes/a"))).filter(|texts| texts.len() == ALARMS));
    assert_eq!(published, ["x"; ALARMS]);
    until("the key expires", || (texts(&get("notes/t")) == ["kept"]).then_some(()));
    get("schedule/later/1").assert_matches(200, "pending");
}
