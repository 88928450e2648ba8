//! One tenant does not take what another needs.

use std::time::Instant;

use flexlog_client::{Record, SeqNum};

use super::{OVER_LIMIT, Up, builder, next};

/// A greedy tenant has far more under way than its limit lets through, and a modest one appends to the same color behind that.
#[tokio::test]
async fn a_greedy_tenant_waits_in_its_order_and_a_modest_one_passes_it() {
    const GREEDY: usize = 3000;
    const MODEST: usize = 100;
    let Some(up) = Up::start(&[]) else { return };
    let admin = up.admin();
    let (greedy, modest) = (admin.principal("greedy", &["append *"]), admin.principal("modest", &["append *"]));
    admin.run("limit set --principal greedy --rate 5");
    let began = Instant::now();
    let greedy = greedy.client().await.color("shared").await.unwrap();
    let mut pending = Vec::new();
    for n in 0..GREEDY {
        pending.push(greedy.submit(Record::new(format!("greedy {n}")).unwrap()).await.unwrap());
    }
    (&mut pending[0]).await.unwrap();

    let (modest, mut last) = (modest.client().await.color("shared").await.unwrap(), SeqNum::MIN);
    for _ in 0..MODEST {
        last = modest.append("modest").await.unwrap();
    }
    // Five a second, the burst of one second, and the append that overdraws, of up to 64 merged ones.
    let (passed, allowed) = (last.counter() as usize + 1 - MODEST, 5 * (began.elapsed().as_secs() as usize + 2) + 64);
    assert!(passed <= allowed && passed < GREEDY, "{passed} of the greedy one's, {allowed} were allowed");

    admin.run("limit remove --principal greedy");
    for pending in pending {
        pending.await.unwrap();
    }
    let mut all = admin.client().await.color("shared").await.unwrap().subscribe(SeqNum::MIN);
    let mut expected = (0..GREEDY).map(|n| format!("greedy {n}"));
    for _ in 0..GREEDY + MODEST {
        let payload = next(&mut all).await.unwrap();
        assert!(payload == "modest" || Some(&payload) == expected.next().as_ref(), "{payload}");
    }
    assert_eq!(expected.next(), None);
    let delayed = admin.audit("--refused");
    assert!(!delayed.is_empty() && delayed.iter().all(|it| it["principal"] == "greedy"), "{delayed:?}");
}

#[tokio::test]
async fn a_prefix_that_is_overdrawn_refuses_requests_and_other_colors_go_on() {
    let Some(up) = Up::start(&[]) else { return };
    let admin = up.admin();
    admin.run("limit set --prefix slow/ --rate 2 --bytes 1MiB");
    assert!(admin.run("limit list").contains("colors 'slow/*'  2       1MiB"));
    let client = admin.principal("app", &["read,append *"]).client().await;
    let slow = client.color("slow/a").await.unwrap();
    slow.append_batch(vec![Record::new("x").unwrap(); 4000]).await.unwrap();
    let error = slow.read(SeqNum::MIN).await.unwrap_err();
    assert!(error.access_refusal() == OVER_LIMIT && error.is_retryable(), "{error}");
    client.color("fast").await.unwrap().append("x").await.unwrap();

    // Others go on, with a tag that has several forms too, and the list has what can be known.
    admin.principal("other", &["append slow/"]).run_with("append slow/a --tag caf\u{e9}", "x\n");
    let listed = admin.with_token_of("token create app").run("colors");
    assert!(listed.contains("fast  (next number 1.1") && listed.contains("slow/a  (next number not known"), "{listed}");
}

#[tokio::test]
async fn a_principal_has_only_so_many_sessions_and_connections() {
    let Some(up) = Up::start(&[]) else { return };
    let admin = up.admin();
    let (app, other) = (admin.principal("app", &["append *"]), admin.principal("other", &["append *"]));
    admin.run("limit set --principal app --sessions 1 --connections 2");
    let (first, second) = (app.client().await, app.client().await);
    first.color("a").await.unwrap().append("x").await.unwrap();
    let error = second.color("a").await.unwrap().append("x").await.unwrap_err();
    assert!(error.access_refusal() == OVER_LIMIT && error.is_retryable(), "{error}");
    let third = builder().token(app.token.unwrap()).connect(&app.address).await.unwrap_err();
    assert_eq!(third.access_refusal(), OVER_LIMIT, "{third}");
    other.run_with("append a", "x\n");
}

#[tokio::test]
async fn an_append_that_waits_for_its_prefix_does_not_block_its_connection() {
    let Some(up) = Up::start(&["--shards", "1"]) else { return };
    let admin = up.admin();
    let client = admin.principal("app", &["read,append *"]).client().await;
    let logs = client.color("logs").await.unwrap();
    admin.run("limit set --prefix logs --rate 1");
    let batch = logs.append_batch(vec![Record::new("x").unwrap(); 4000]).await.unwrap();
    let waiting = logs.submit(Record::new("late").unwrap()).await.unwrap();
    let pay = client.color("pay").await.unwrap();
    let paid = pay.append("EUR 20").await.unwrap();
    assert_eq!(pay.tail().await.unwrap(), paid.above());
    assert_eq!(admin.client().await.color("logs").await.unwrap().tail().await.unwrap(), batch.end);
    admin.run("limit remove --prefix logs");
    assert_eq!(waiting.await.unwrap(), batch.end);
}

#[tokio::test]
async fn other_colors_continue_while_limited_appends_fill_the_clients_window() {
    let Some(up) = Up::start(&["--shards", "1"]) else { return };
    let admin = up.admin();
    admin.run("limit set --prefix logs/ --bytes 1KiB");
    let client = admin.principal("app", &["read,append *"]).client().await;
    let large = Record::new(vec![0; 1 << 20]).unwrap();
    let logs = [client.color("logs/a").await.unwrap(), client.color("logs/b").await.unwrap()];
    // The first passes, and the others wait for 17 minutes each.
    for log in logs.iter().cycle().take(32) {
        drop(log.submit(large.clone()).await.unwrap());
    }
    let pay = client.color("pay").await.unwrap();
    let paid = pay.append_record(large).await.unwrap();
    assert_eq!(pay.tail().await.unwrap(), paid.above());
    client.append_atomic([(&pay, vec![Record::new("atomic").unwrap()])]).await.unwrap();
}

#[tokio::test]
async fn an_atomic_append_under_a_limit_commits_while_another_client_reads() {
    let Some(up) = Up::start(&["--shards", "2"]) else { return };
    let admin = up.admin();
    let client = admin.principal("app", &["append *"]).client().await;
    let free = client.color("free").await.unwrap();
    let slow = client.color("slow").await.unwrap();
    let mut reader = admin.client().await.color("free").await.unwrap().subscribe(SeqNum::MIN);
    let records = |payload: &'static str, count| vec![Record::new(payload).unwrap(); count];
    let mut commits = async |payload, count| {
        let parts = [(&slow, records("x", count)), (&free, records(payload, 1))];
        let (_, read) = tokio::join!(async { client.append_atomic(parts).await.unwrap() }, next(&mut reader));
        assert_eq!(read.unwrap(), payload);
    };
    // One part waits while the reader meets the other.
    admin.run("limit set --prefix slow --rate 100");
    slow.append_batch(records("x", 350)).await.unwrap();
    commits("delayed", 300).await;
    // The first part overdraws the limit for an hour.
    admin.run("limit remove --prefix slow");
    admin.run("limit set --principal app --rate 1");
    commits("overdrawn", 4000).await;
}
