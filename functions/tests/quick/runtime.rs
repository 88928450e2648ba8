//! Scans, limits and appends in Rust, on a real log and store.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flexlog_functions::{CallError, Ctx, Error, Exact, Fun, Keyed, Limit, Outgoing, Table};
use futures::future::try_join_all;

use crate::served::{ADD, add, assert_has, start};

const NUMBERS: Table<u32> = Table::new("numbers");

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_pages_through_recent_writes_and_sees_those_between_its_pages() {
    const LIST: Fun<(), Vec<u32>> = Fun::new("list");
    let list = async |ctx: Ctx, ()| {
        try_join_all((0..50).map(|nth| ctx.write(&NUMBERS, &format!("n{nth:02}"), &nth))).await?;
        ctx.write(&NUMBERS, "other", &0).await?;
        let (mut values, mut after) = (Vec::new(), None);
        loop {
            let page = ctx.scan(&NUMBERS, "n", after.as_deref(), 7).await?;
            values.extend(page.entries.into_iter().map(|(_, value)| value));
            ctx.delete(&NUMBERS, "n49").await?;
            after = page.next;
            if after.is_none() {
                return Ok(values);
            }
        }
    };
    let served = start(|worker| worker.on(LIST, list)).await;
    assert_eq!(served.functions.call(LIST, &()).await, Ok((0..49).collect()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_bounds_the_effects_of_a_fan_out() {
    const ALL: Keyed<(), usize> = Keyed::new("all");
    const ONE: Fun<(), usize> = Fun::new("one");
    let running = Arc::new(AtomicUsize::new(0));
    let one = move |ctx: Ctx, ()| {
        let running = Arc::clone(&running);
        async move {
            let at_once = running.fetch_add(1, Ordering::SeqCst) + 1;
            ctx.sleep(Duration::from_millis(10)).await?;
            running.fetch_sub(1, Ordering::SeqCst);
            Ok(at_once)
        }
    };
    let all = async |ctx: Ctx, ()| {
        let counts = try_join_all((0..30).map(|_| ctx.call(ONE, &()).into_future())).await?;
        Ok(counts.into_iter().max().unwrap_or_default())
    };
    let served = start(|worker| worker.on(ALL, all).on(ONE, one).limit(ONE, Limit::concurrency(3))).await;
    let most = served.functions.call(ALL.key("a"), &()).await.unwrap();
    assert!((1..=3).contains(&most), "{most}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyed_call_can_queue_many_callees_at_one_key() {
    const ALL: Keyed<(), i64> = Keyed::new("all");
    let all = async |ctx: Ctx, ()| {
        let balances = try_join_all((0..200).map(|_| ctx.call(ADD.key("ann"), &1).into_future())).await?;
        Ok(balances.into_iter().sum())
    };
    let served = start(|worker| worker.on(ALL, all).on(ADD, add)).await;
    assert_eq!(served.functions.call(ALL.key("a"), &()).await, Ok((1..=200).sum()));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_that_cannot_work_fails_with_the_reason() {
    const APPEND: Fun<(String, usize), ()> = Fun::new("append");
    let append = async |ctx: Ctx, (color, count): (String, usize)| {
        ctx.append(&color, (0..count).map(|_| Outgoing::new("record"))).await
    };
    let served = start(|worker| worker.on(APPEND, append)).await;
    let append = async |color: &str, count| served.functions.call(APPEND, &(color.to_owned(), count)).await;
    assert_eq!(append("orders", 1000).await, Ok(()));
    for (color, count, part) in [("orders", 1001, "1001"), ("functions", 1, "journals")] {
        let Err(CallError::Ended(Error::Failed(why))) = append(color, count).await else { panic!("{color} {count}") };
        assert_has(&why, &[part]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verified_replays_catch_an_unordered_loop_and_a_generated_default() {
    #[derive(serde::Deserialize)]
    struct Order {
        #[serde(default = "rand::random")]
        id: u64,
        customers: HashSet<u64>,
    }
    const BILL: Fun<Order, (u64, BTreeMap<u64, u64>)> = Fun::new("bill");
    let bill = async |ctx: Ctx, order: Order| {
        let mut invoices = BTreeMap::new();
        for customer in order.customers {
            invoices.insert(customer, ctx.run("fetch", move |_| async move { Ok::<_, String>(customer) }).await?);
        }
        Ok((if order.id == 0 { rand::random::<u64>() } else { order.id }, invoices))
    };
    let (sender, mut reasons) = tokio::sync::mpsc::unbounded_channel();
    let served =
        start(|worker| worker.on(BILL, bill).verify_replays().on_stuck(move |call| _ = sender.send(call.why))).await;
    assert_eq!(served.ask("POST /bill", &[], r#"{"id": 1, "customers": [1]}"#).0, 200);
    for (input, part) in [
        (r#"{"id": 1, "customers": [1, 2, 3, 4, 5]}"#, "several effects named 'fetch'"),
        (r#"{"customers": [1]}"#, "the field `id`"),
        (r#"{"id": 0, "customers": [1]}"#, "a replay has another result"),
    ] {
        served.begin("/bill", &[], input);
        let why = tokio::time::timeout(Duration::from_secs(60), reasons.recv()).await.unwrap().unwrap();
        assert_has(&why, &[part]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verified_replays_catch_an_untagged_enum_unless_it_is_exact() {
    #[derive(PartialEq, Debug, serde::Serialize, serde::Deserialize)]
    #[serde(untagged)]
    enum Verdict {
        Approved { id: u32 },
        Declined { id: u32 },
    }
    const PLAIN: Fun<u32, Vec<Verdict>> = Fun::new("plain");
    const EXACT: Fun<u32, Exact<Verdict>> = Fun::new("exact");
    const CALLER: Fun<u32, usize> = Fun::new("caller");
    let plain = async |_: Ctx, id: u32| Ok(vec![Verdict::Declined { id }]);
    let exact =
        async |_: Ctx, id: u32| Ok(Exact(if id == 1 { Verdict::Approved { id } } else { Verdict::Declined { id } }));
    let caller = async |ctx: Ctx, id: u32| ctx.call(PLAIN, &id).await.map(|verdicts: Vec<Verdict>| verdicts.len());
    let (sender, mut reasons) = tokio::sync::mpsc::unbounded_channel();
    let served = start(|worker| {
        let worker = worker.on(PLAIN, plain).on(EXACT, exact).on(CALLER, caller);
        worker.verify_replays().on_stuck(move |call| _ = sender.send(call.why))
    })
    .await;
    assert_eq!(served.functions.call(EXACT, &1).await, Ok(Exact(Verdict::Approved { id: 1 })));
    assert_has(&served.functions.call(EXACT, &2).await.unwrap_err().to_string(), &["read back as another"]);
    assert_has(&served.functions.call(PLAIN, &1).await.unwrap_err().to_string(), &["untagged enum `Verdict`"]);
    served.begin("/caller", &[], "1");
    let why = tokio::time::timeout(Duration::from_secs(60), reasons.recv()).await.unwrap().unwrap();
    assert_has(&why, &["untagged enum `Verdict`"]);
}
