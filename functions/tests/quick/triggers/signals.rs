//! Signals, messages and reruns, by their routes and by the command.

use std::sync::atomic::{AtomicBool, Ordering};

use flexlog_functions::{Ctx, Error, Fun, Keyed};
use serde_json::json;

use crate::served::{assert_has, start};

const ORDER: Keyed<(), Vec<i64>> = Keyed::new("order");
const APPROVE: Fun<String, ()> = Fun::new("approve");
const MEASURE: Fun<String, usize> = Fun::new("measure");

async fn order(ctx: Ctx, (): ()) -> Result<Vec<i64>, Error> {
    let mut values = Vec::new();
    for name in ["a", "b", "c", "d"] {
        values.push(ctx.signal(name).await?);
    }
    Ok(values)
}

async fn approve(ctx: Ctx, key: String) -> Result<(), Error> {
    ctx.send_signal(ORDER.key(key), "a", &1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn signals_come_by_http_by_the_command_and_from_functions() {
    let served = start(|worker| worker.on(ORDER, order).on(APPROVE, approve)).await;
    served.refuses("POST /order/ann/signals/a", &[], "1", 409, &["no unfinished call"]);
    let id = served.begin("/order/ann", &[], "");
    assert_eq!(served.ask(&format!("POST /calls/{id}/signals/d"), &[], "4"), (200, json!({ "id": id })));
    assert_eq!(served.ask("POST /order/ann/signals/c", &[], "3"), (200, json!({ "id": id })));
    served.refuses("POST /order/ann/signals/c", &[], "5", 409, &["only the first counts"]);
    served.refuses("POST /calls/7/signals/c", &[], "5", 400, &["invalid call id"]);
    assert_has(&served.command(&["signal", "order/ann", "b", "-2"], 0), &[&id]);
    assert_eq!(served.ask("POST /approve", &[], "\"ann\"").0, 200);
    assert_eq!(served.ask(&format!("GET /calls/{id}"), &[], ""), (200, json!([1, -2, 3, 4])));
    assert_has(&served.command(&["signal", &id, "e"], 1), &["has ended"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_come_by_http_by_the_command_and_from_functions() {
    const CHAT: Keyed<usize, Vec<i64>> = Keyed::new("chat");
    const SAY: Fun<i64, ()> = Fun::new("say");
    async fn chat(ctx: Ctx, count: usize) -> Result<Vec<i64>, Error> {
        let mut lines = Vec::new();
        for _ in 0..count {
            lines.push(ctx.receive("line").await?);
        }
        Ok(lines)
    }
    let say = async |ctx: Ctx, line: i64| ctx.send_message(CHAT.key("ann"), "line", &line).await;
    let served = start(|worker| worker.on(CHAT, chat).on(SAY, say)).await;
    served.refuses("POST /chat/ann/messages/line", &[], "1", 409, &["no unfinished call"]);
    let id = served.begin("/chat/ann", &[], "6");
    let sent = (200, json!({ "id": id }));
    for _ in 0..2 {
        assert_eq!(served.ask(&format!("POST /calls/{id}/messages/line"), &[], "1"), sent);
    }
    for _ in 0..2 {
        assert_eq!(served.ask("POST /chat/ann/messages/line", &["Idempotency-Key: a"], "2"), sent);
        assert_has(&served.command(&["message", "chat/ann", "line", "-3", "--idempotency-key", "b"], 0), &[&id]);
    }
    served.refuses("POST /chat/ann/messages/line", &["Idempotency-Key: a"], "9", 409, &["another value"]);
    served.refuses("POST /calls/7/messages/line", &[], "9", 400, &["invalid call id"]);
    served.refuses(&format!("POST /calls/{}/messages/line", "0".repeat(32)), &[], "9", 404, &["no call"]);
    served.refuses(&format!("POST /chat/ann/messages/{}", "n".repeat(257)), &[], "9", 400, &["message name"]);
    assert_eq!(served.ask("POST /say", &[], "4").0, 200);
    served.functions.send_message(CHAT.key("ann"), "line", &5, Some("c")).await.unwrap();
    assert_eq!(served.ask(&format!("GET /calls/{id}"), &[], ""), (200, json!([1, 1, 2, -3, 4, 5])));
    assert_eq!(served.ask("POST /chat/ann/messages/line", &["Idempotency-Key: c"], "5"), sent);
    assert_has(&served.command(&["message", &id, "line"], 1), &["has ended"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_reaches_a_callee_that_was_made_in_the_same_step() {
    const PLACE: Fun<String, String> = Fun::new("place");
    async fn place(ctx: Ctx, key: String) -> Result<String, Error> {
        let callee = ctx.call(ORDER.key(key.clone()), &()).send();
        for name in ["a", "b", "c", "d"] {
            ctx.send_signal(ORDER.key(key.clone()), name, &1).await?;
        }
        Ok(callee.await?.to_string())
    }
    let served = start(|worker| worker.on(ORDER, order).on(PLACE, place)).await;
    let (status, id) = served.ask("POST /place", &[], "\"ann\"");
    assert_eq!(status, 200, "{id}");
    assert_eq!(served.ask(&format!("GET /calls/{}", id.as_str().unwrap()), &[], ""), (200, json!([1, 1, 1, 1])));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_runs_a_failed_call_again_once() {
    static IS_FIXED: AtomicBool = AtomicBool::new(false);
    let measure = |_: Ctx, text: String| async move {
        if IS_FIXED.load(Ordering::SeqCst) { Ok(text.len()) } else { Err(Error::failed("broken")) }
    };
    let served = start(|worker| worker.on(MEASURE, measure)).await;
    let id = served.begin("/measure", &[], &json!("x".repeat(1_000_000)).to_string());
    served.refuses(&format!("GET /calls/{id}"), &[], "", 422, &["broken"]);
    IS_FIXED.store(true, Ordering::SeqCst);
    assert_has(&served.command(&["rerun", "--function", "measure"], 1), &["matching calls: 1", "--yes"]);
    assert_has(&served.command(&["rerun", "--function", "measure", "--yes"], 0), &["runs again as"]);
    let again = served.functions.rerun(id.parse().unwrap()).await.unwrap().to_string();
    assert_has(&served.command(&["rerun", &id], 0), &["already", &again]);
    assert_eq!(served.ask(&format!("GET /calls/{again}"), &[], ""), (200, json!(1_000_000)));
}
