//! Clients that violate the protocol are refused or disconnected, and other clients are unaffected.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use flexlog_cache::Refusal;
use flexlog_cache_core::frame::{self, Assembler, MAX_FRAME_BYTES};
use flexlog_cache_core::message::{Body, Point, Resume, ToCache, ToSite, VERSION};
use flexlog_cache_core::{Blob, Day, Dot, Op, Secret, SiteId, Write};
use futures::{SinkExt, StreamExt};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};

use crate::rig::{Rig, token, wait_for_counter, with_timeout, write};

struct RawClient(WebSocketStream<MaybeTlsStream<TcpStream>>);

impl RawClient {
    async fn connect(rig: &Rig) -> Self {
        Self(tokio_tungstenite::connect_async(rig.site(0).url()).await.unwrap().0)
    }

    async fn authenticated(rig: &Rig) -> Self {
        let mut client = Self::connect(rig).await;
        client.send(ToSite::Hello { version: VERSION, token: token("mallory", &["own/"], &["own/"]) }).await;
        client
    }

    async fn welcomed(rig: &Rig) -> Self {
        let mut client = Self::authenticated(rig).await;
        client.send(ToSite::Resume(Resume::default())).await;
        assert!(matches!(client.receive().await, ToCache::Welcome(_)));
        client
    }

    async fn send(&mut self, message: ToSite) {
        for frame in frame::split(&message) {
            self.0.send(Message::binary(frame)).await.unwrap();
        }
    }

    /// The next message other than an update.
    async fn receive(&mut self) -> ToCache {
        let mut assembler = Assembler::default();
        loop {
            let frame = with_timeout("an answer", self.0.next()).await.unwrap().unwrap().into_data();
            match assembler.push(&frame, usize::MAX).unwrap() {
                None | Some((ToCache::Update(_) | ToCache::Receiving, _)) => {}
                Some((message, _)) => return message,
            }
        }
    }

    async fn expect_bye(mut self, expected: &str) {
        let message = self.receive().await;
        assert!(matches!(&message, ToCache::Bye { why, .. } if why.contains(expected)), "{message:?}");
    }
}

fn submit(name: &str, time: u64, op: Op) -> ToSite {
    ToSite::Submit {
        count: 1,
        time,
        body: Body::Writes([Arc::new(Write { name: name.try_into().unwrap(), ops: vec![op] })].into()),
    }
}

#[tokio::test]
async fn a_protocol_violation_ends_only_its_own_connection() {
    let rig = Rig::new(1).await;
    let honest = rig.cache(&[0]).await;
    for (messages, expected) in [
        (vec![Message::text("hello")], "only a cache's binary messages"),
        (vec![Message::binary(vec![0, 0xff, 0xff])], "not of this version"),
        (vec![Message::binary(vec![1; MAX_FRAME_BYTES]); 9], "the token is longer than 131072 bytes"),
        (frame::split(&ToSite::Ping).map(Message::binary).collect(), "did not say hello"),
        (
            frame::split(&ToSite::Hello { version: 9, token: String::new() }).map(Message::binary).collect(),
            "update the older",
        ),
    ] {
        let mut client = RawClient::connect(&rig).await;
        client.0.send_all(&mut futures::stream::iter(messages).map(Ok)).await.unwrap();
        client.expect_bye(expected).await;
    }
    let mut forged = Point::default();
    forged.vector.add(Dot { site: SiteId(1), n: 1 });
    let many = vec!["own/x".try_into().unwrap(); 100_001];
    for (message, expected) in [
        (submit("own/n", 1, Op::Count(1)), "breaks the protocol"),
        (ToSite::Resume(Resume { point: forged, ..Resume::default() }), "another group"),
        (ToSite::Resume(Resume { scopes: many, ..Resume::default() }), "not of this version"),
    ] {
        let mut client = RawClient::authenticated(&rig).await;
        client.send(message).await;
        client.expect_bye(expected).await;
    }
    write(&honest, |tx| tx.counter("n").add(1)).await;
}

#[tokio::test]
async fn invalid_transactions_are_refused() {
    let rig = Rig::new(1).await;
    let mut client = RawClient::welcomed(&rig).await;
    client
        .send(ToSite::Run {
            secret: Secret([7; 16]),
            day: Day((UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400) as u32),
        })
        .await;
    let nested = [&[1, 1, 5, 0, 8, 1, 1, b't', 1][..], &[117, 1].repeat(400_000), &[126, 0]].concat();
    for (message, expected) in [
        (submit("other", 1, Op::Count(1)), "for lack of rights"),
        (submit("own/n", u64::MAX, Op::Count(1)), "its time is far ahead"),
        (submit("own/n", 1, Op::Assign("{".into())), "no canonical JSON"),
        (submit("own/n", 1, Op::Assign("1.0".into())), "no canonical JSON"),
        (submit("own/n", 1, Op::Assign("[".repeat(100_000).into())), "no canonical JSON"),
        (submit("own/n", 1, Op::Edit(Blob(nested.into()))), "no Yjs update"),
    ] {
        client.send(message).await;
        let ToCache::Refused(_, 1, why) = client.receive().await else { panic!("it was not refused: {expected}") };
        assert!(why.to_string().contains(expected), "{why}");
        client.send(ToSite::Again).await;
    }
    for _ in 0..3 {
        client.send(submit("own/n", 1, Op::Count(1))).await;
        assert!(matches!(client.receive().await, ToCache::Taken(_, 1)));
    }
    client.send(ToSite::Run { secret: Secret([8; 16]), day: Day(1) }).await;
    client.send(submit("own/n", 1, Op::Count(1))).await;
    assert!(matches!(client.receive().await, ToCache::Refused(_, 1, Refusal::Expired)));
    client.send(ToSite::Again).await;
    client.send(ToSite::Run { secret: Secret([9; 16]), day: Day(u32::MAX) }).await;
    client.send(submit("own/n", 1, Op::Count(1))).await;
    assert!(matches!(client.receive().await, ToCache::Later(_)));
    wait_for_counter(&rig.cache(&[0]).await, "own/n", 1).await;
}

#[tokio::test]
async fn deeply_nested_shared_types_do_not_overflow_a_reader() {
    const DEPTH: u32 = 50_000;
    // Yjs and postcard encode unsigned integers alike.
    let number = |n: u32| frame::encode(&n);
    // Client 5 puts an array into the array "a", one into that, and so on; and deletes the first.
    let mut update: Vec<u8> =
        [1].into_iter().chain(number(DEPTH)).chain([5, 0, 7, 1, 1, b'a', 0, 7, 0, 5, 0, 0]).collect();
    (1..DEPTH - 1).for_each(|parent| update.extend([7, 0, 5].into_iter().chain(number(parent)).chain([0])));
    update.extend([1, 5, 1, 0, 1]);

    let rig = Rig::new(1).await;
    let (mut client, cache) = (RawClient::welcomed(&rig).await, rig.cache(&[0]).await);
    client
        .send(ToSite::Run {
            secret: Secret([7; 16]),
            day: Day((UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400) as u32),
        })
        .await;
    client.send(submit("own/text", 1, Op::Edit(Blob(update.clone().into())))).await;
    assert!(matches!(client.receive().await, ToCache::Taken(..)));
    let mut text = cache.text("own/text").await.unwrap();
    crate::editing::insert(&mut text, 0, "fine");
    crate::editing::wait_for_text(&mut text, "fine").await;
    assert!(flexlog_cache::site::compact(&[update.into()]).is_some_and(|merged| merged.len() < 100));
}

#[tokio::test]
async fn sockets_without_a_token_do_not_lock_users_out() {
    let rig = Rig::with(1, |config| config.connections(4)).await;
    let (first, mut idle) = (rig.cache(&[0]).await, Vec::new());
    write(&first, |tx| tx.counter("n").add(1)).await;
    for _ in 0..20 {
        idle.push(TcpStream::connect(rig.site(0).address()).await.unwrap());
    }
    let second = rig.cache(&[0]).await;
    assert_eq!(with_timeout("a read", second.transact(|tx| tx.counter("n").get())).await.unwrap().0, 1);
    assert_eq!(first.status().problem, None);
}
