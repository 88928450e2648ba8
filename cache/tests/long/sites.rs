//! Site failures, standbys, pruning, and changes of membership.

use std::time::Duration;

use flexlog_cache::site::{DEFAULT_NAME, End, Limits, SiteError, admin};
use flexlog_cache::{Cache, Event, SiteConfig, json};
use flexlog_client::{NextOutcome, SeqNum};
use flexlog_testkit::proxy::Wire;

use crate::rig::{Rig, event, eventually, read, site_url, status, token, wait_for_counter, with_timeout, write};

#[tokio::test]
async fn a_cache_fails_over_when_one_of_two_sites_is_lost() {
    let mut rig = Rig::new(2).await;
    let cache = rig.cache(&[0, 1]).await;
    write(&cache, |tx| tx.counter("n").add(1)).await;
    // These are accepted, and perhaps copied, when the site fails.
    for _ in 0..200 {
        cache.transact(|tx| tx.counter("n").add(1)).await.unwrap();
    }
    status(&cache, |status| status.unsent == 0).await;
    let mut events = cache.events();
    rig.fail_site(0);
    assert_eq!(
        event(&mut events, |event| matches!(event, Event::Moved { .. })).await,
        Event::Moved { site: site_url(rig.sites[1].site_proxy.address) }
    );
    let (count, commit) =
        with_timeout("a miss", cache.transact(|tx| tx.counter("n").add(1).and(tx.counter("n").get()))).await.unwrap();
    assert_eq!(count, 202);
    assert!(status(&cache, |status| status.unsent == 0).await.undurable > 0, "a write at one site is not durable");
    let reported = rig.site(1).wait_for(|report| !report.problems.is_empty());
    assert!(with_timeout("a problem", reported).await.unwrap().problems[0].contains(&rig.sites[0].id.to_string()));

    rig.remove(0, 1).await;
    with_timeout("durable", commit.durable()).await.unwrap();
    wait_for_counter(&rig.cache(&[1]).await, "n", 202).await;
    assert_eq!(with_timeout("the new home answers", cache.call("ticket", ())).await, Ok(json!(1)));
    let last = admin::remove(&rig.sites[1].client, DEFAULT_NAME, rig.sites[1].id).await.unwrap_err();
    assert!(last.to_string().contains("is the last"), "{last}");
}

#[tokio::test]
async fn a_cache_leaves_an_unresponsive_site_and_a_standby_takes_over() {
    let mut rig = Rig::new(1).await;
    let standby = rig.process(0).await;
    let cache = rig.builder(&[0]).site(standby.url()).open().await.unwrap();
    write(&cache, |tx| tx.counter("n").add(1)).await;
    assert!(!standby.report().unwrap().is_writer);

    rig.sites[0].site_proxy.set(Wire::Silent);
    rig.sites[0].site = None;
    write(&cache, |tx| tx.counter("n").add(1)).await;
    assert_eq!(cache.status().site.as_deref(), Some(standby.url()));
    rig.sites[0].site_proxy.set(Wire::Open);
    standby.stop().await.unwrap();
    rig.start(0).await;
    write(&cache, |tx| tx.counter("n").add(1)).await;
    wait_for_counter(&rig.cache(&[0]).await, "n", 3).await;
}

fn pruning_often(config: SiteConfig) -> SiteConfig {
    let mut limits = Limits::default();
    limits.snapshot_bytes = 10_000;
    config.limits(limits)
}

async fn is_trimmed(rig: &Rig, at: usize, color: &str) -> bool {
    let log = rig.sites[at].client.color(color).await.unwrap();
    matches!(log.read_next(SeqNum::MIN).await.unwrap(), NextOutcome::Trimmed { .. })
}

#[tokio::test]
async fn a_pruned_site_starts_again_and_is_copied_by_a_new_one() {
    let mut rig = Rig::with(2, pruning_often).await;
    let cache = rig.cache(&[0]).await;
    // A snapshot of several records.
    for index in 0..5 {
        write(&cache, |tx| tx.register(&format!("big/{index}")).put("x".repeat(500_000)).and(tx.counter("n").add(1)))
            .await;
    }
    for at in 0..2 {
        eventually("a trim", async || {
            (is_trimmed(&rig, at, "cache").await && is_trimmed(&rig, at, "cache.snap").await).then_some(())
        })
        .await;
    }
    rig.sites[0].client.color("cache").await.unwrap().append("a stray record").await.unwrap();
    rig.sites[0].site.take().unwrap().stop().await.unwrap();
    rig.start(0).await;
    rig.add(1).await;
    write(&cache, |tx| tx.counter("n").add(1)).await;

    // The first site is removed while it runs, and the second after it was lost.
    rig.remove(0, 2).await;
    let ended = with_timeout("it ends", rig.sites[0].site.as_mut().unwrap().ended()).await;
    assert!(matches!(ended, Err(SiteError::Ended(End::Removed))), "{ended:?}");
    rig.fail_site(1);
    rig.remove(1, 2).await;
    let late = rig.cache(&[0, 1, 2]).await;
    wait_for_counter(&late, "n", 6).await;
    assert_eq!(read(&late, |tx| tx.names("big/")).await.len(), 5);
    let status = admin::status(&rig.sites[2].client, DEFAULT_NAME).await.unwrap();
    assert_eq!((status.sites.len(), status.removed.len(), status.running), (1, 2, true));
}

#[tokio::test]
async fn a_cache_is_rewound_when_writes_that_it_saw_are_lost_with_two_sites() {
    let mut rig = Rig::new(3).await;
    let cache = rig.cache(&[0, 2]).await;
    write(&cache, |tx| tx.counter("n").add(1)).await;
    wait_for_counter(&rig.cache(&[2]).await, "n", 1).await;
    rig.sites[2].site.take().unwrap().stop().await.unwrap();
    write(&cache, |tx| tx.counter("n").add(10)).await;
    wait_for_counter(&cache, "n", 11).await;
    let mut events = cache.events();
    (0..2).for_each(|at| rig.fail_site(at));
    let (_, commit) = cache.transact(|tx| tx.counter("n").add(100)).await.unwrap();

    rig.start(2).await;
    for lost in 0..2 {
        rig.remove(lost, 2).await;
    }
    event(&mut events, |event| *event == Event::Rewound).await;
    with_timeout("durable", commit.durable()).await.unwrap();
    wait_for_counter(&cache, "n", 101).await;
}

#[tokio::test]
async fn a_cache_of_another_group_is_disconnected() {
    let (one, other) = tokio::join!(Rig::new(1), Rig::new(1));
    let cache = one.builder(&[0]).site(site_url(other.sites[0].site_proxy.address)).open().await.unwrap();
    write(&cache, |tx| tx.counter("n").add(1)).await;
    one.sites[0].site_proxy.set(Wire::Closed);
    status(&cache, |status| status.problem.as_ref().is_some_and(|problem| problem.contains("another group of sites")))
        .await;
}

#[tokio::test]
async fn a_user_over_its_limits_waits_and_others_continue() {
    let rig = Rig::with(1, |config| {
        let mut limits = Limits::default();
        limits.user_bytes_per_day = 10_000;
        limits.user_connections = 2;
        config.limits(limits)
    })
    .await;
    let greedy = rig.cache(&[0]).await;
    greedy.transact(|tx| tx.register("x").put("x".repeat(20_000))).await.unwrap();
    let has = |text: &'static str| {
        move |status: &flexlog_cache::Status| status.problem.as_ref().is_some_and(|problem| problem.contains(text))
    };
    assert_eq!(status(&greedy, has("too much today")).await.unsent, 1);
    assert_eq!(read(&greedy, |tx| tx.counter("n").get()).await, 0, "reads still work");
    let second = rig.cache(&[0]).await;
    status(&second, |status| status.site.is_some()).await;
    status(&rig.cache(&[0]).await, has("'ann' has 2 connections")).await;
    let bob: Cache = rig.builder(&[0]).fixed_token(token("bob", &["/"], &["/"])).open().await.unwrap();
    write(&bob, |tx| tx.counter("n").add(1)).await;
    wait_for_counter(&greedy, "n", 1).await;
}

#[tokio::test]
async fn a_site_keeps_its_group_state_across_a_restart_while_another_is_down() {
    let mut rig = Rig::new(4).await;
    rig.fail_site(3);
    rig.remove(3, 0).await;
    let cache = rig.cache(&[0]).await;
    assert_eq!(with_timeout("the removal is complete", cache.call("ticket", ())).await, Ok(json!(1)));
    rig.fail_site(2);
    rig.sites[0].site.take().unwrap().stop().await.unwrap();

    // Without a strict prefix of its own.
    let config =
        SiteConfig::new(rig.sites[0].client.clone()).listen("127.0.0.1:0").procedure("ticket", crate::rig::ticket);
    let site =
        flexlog_cache::Site::start(config, |_: &str| Ok(crate::rig::rights("ann", &["/"], &["/"]))).await.unwrap();
    assert!(with_timeout("it serves", site.serving()).await);
    let cache = Cache::builder().site(site.url()).open().await.unwrap();
    assert_eq!(with_timeout("the home answers", cache.call("ticket", ())).await, Ok(json!(2)));
    let direct = cache.transact(|tx| tx.counter("strict/tickets").add(1)).await;
    assert_eq!(direct.unwrap_err(), flexlog_cache::Stop::Denied("strict/tickets".into()));
}

#[tokio::test]
async fn a_full_site_accepts_writes_that_free_space() {
    let rig = Rig::with(1, |config| {
        let mut limits = Limits::default();
        limits.site_bytes = 100_000;
        config.limits(limits)
    })
    .await;
    let (waiting, cleaning) = (rig.cache(&[0]).await, rig.cache(&[0]).await);
    write(&waiting, |tx| tx.register("big").put("x".repeat(101_000))).await;
    let (_, commit) = waiting.transact(|tx| tx.counter("n").add(1)).await.unwrap();
    status(&waiting, |status| status.problem.as_ref().is_some_and(|problem| problem.contains("it is full"))).await;
    // A put that has not seen the large value is concurrent with it, and may lose.
    assert!(read(&cleaning, |tx| tx.register("big").get()).await.is_some());
    write(&cleaning, |tx| tx.register("big").put(())).await;
    with_timeout("space is freed", commit.durable()).await.unwrap();
    wait_for_counter(&cleaning, "n", 1).await;
}

#[tokio::test]
async fn a_site_that_was_removed_while_down_learns_it_from_a_trimmed_history() {
    let mut rig = Rig::with(3, pruning_often).await;
    let cache = rig.cache(&[0]).await;
    rig.sites[2].site.take().unwrap().stop().await.unwrap();
    // A snapshot is due, and its trim waits for the stopped site.
    write(&cache, |tx| tx.register("big").put("x".repeat(50_000))).await;
    rig.remove(2, 0).await;
    for at in 0..2 {
        eventually("a trim", async || is_trimmed(&rig, at, "cache").await.then_some(())).await;
    }
    let ended = with_timeout("it ends", rig.process(2).await.ended()).await;
    assert!(matches!(ended, Err(SiteError::Ended(End::Removed))), "{ended:?}");
}

#[tokio::test]
async fn a_token_that_takes_longer_than_a_site_waits_for_it_still_connects() {
    let rig = Rig::new(1).await;
    let slow_token = || async {
        // An issuer that answers only after the site has closed the first socket.
        let never = std::future::pending::<()>();
        tokio::time::timeout(Duration::from_secs(11), never).await.unwrap_err();
        Ok::<_, String>(token("ann", &["/"], &["/"]))
    };
    let cache = rig.builder(&[0]).token(slow_token).open().await.unwrap();
    let names_the_token = |problem: &String| problem.contains("token");
    let waiting = status(&cache, |status| status.site.is_some() || status.problem.iter().any(names_the_token)).await;
    assert!(waiting.site.is_none(), "{waiting:?}");
    write(&cache, |tx| tx.counter("n").get().and(tx.counter("n").add(1))).await;
}
