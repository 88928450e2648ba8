//! The hotel example, called by guests and by a durable function.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use flexlog_functions::{Ctx, Edge, Fun, Worker};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::{
    ANY, Fixture, Process, deploy, edge, free_rooms, hotel, post, put_room, request, run, until, warm,
};

#[test]
fn the_last_room_is_booked_once_and_a_retry_commits_once() {
    let folder = tempfile::tempdir().unwrap();
    let module = hotel();
    let dir = folder.path().to_str().unwrap();
    let at = ["--listen", ANY, "--primary", ANY, "--metrics", ANY, "--dir", dir];
    let dev = Process::start(&[&["dev", &module, "--domain", "hotel", "--rtt", "70ms"], &at[..]].concat());
    let primary = dev.printed_value("primary");
    let (one, two) = dev.address().split_once(' ').unwrap();
    for night in 0..3 {
        put_room(primary, &format!("7/{night}"), 1);
        for edge in [one, two] {
            warm(edge, &format!("/hotel/room/7/{night}")).assert_matches(200, r#""free":1"#);
        }
        let path = &format!("/hotel/book/7/{night}");
        let mut both = std::thread::scope(|scope| {
            [one, two].map(|edge| scope.spawn(move || post(edge, path))).map(|guest| guest.join().unwrap())
        });
        both.sort_by_key(|response| response.status);
        assert!(both[0].status == 200 && both[0].is_speculative(), "{both:?}");
        both[1].assert_matches(409, "fully booked");
        post(two, &format!("/hotel/room/7/{night}"))
            .assert_matches(200, &format!(r#"{{"free":0,"codes":["{}"]}}"#, both[0].body));
    }

    put_room(primary, "8/1", 5);
    let book =
        |edge, key: &str| request(edge, "POST /hotel/book/8/1", &format!("idempotency-key: {key}\r\n"), b"").unwrap();
    let codes = [one, two, one, two].map(|edge| book(edge, "0f8fad5b-d9cb-469f-a165-70867728950e").body);
    assert!(codes.iter().all(|code| *code == codes[0]), "{codes:?}");
    assert_ne!(book(one, "7c9e6679-7425-40de-944b-e07fc1f90ae7").body, codes[0]);
    book(one, "1").assert_matches(400, "take a new UUID");
    assert_eq!(free_rooms(primary, "8/1"), 3);

    post(one, "/hotel/burn").assert_matches(404, "only: book, cancel, room");
    post(one, "/motel/book").assert_matches(404, "no such domain");
    post(one, "/hotel/~system").assert_matches(404, "no function is named");
    post(one, "/hotel/room/%ff").assert_matches(400, "not UTF-8");
    request(one, "POST /hotel/book/8/1", "", &vec![b'x'; 256 << 10]).unwrap().assert_matches(413, "object store");
    assert!(run(&["put", "hotel", "~code", "x", "--primary", primary]).unwrap_err().contains("does not begin with ~"));
    run(&["delete", "hotel", "room/8/1", "--primary", primary]).unwrap();
    assert!(run(&["get", "hotel", "room/8/1", "--primary", primary]).unwrap_err().contains("has no value"));

    assert!(dev.metric(r#"calls_total{domain="hotel",end="valid",function="book"}"#) >= 3.0);
    assert_eq!(dev.metric(r#"function="burn""#), 0.0);
    let runs = r#"runs_total{domain="hotel",end="replied",function="room"}"#;
    until("each call has run twice", || {
        (dev.metric(runs) >= 2.0 * dev.metric(r#"end="valid",function="room"}"#)).then_some(())
    });
    assert_eq!(dev.metric("differs"), 0.0);
}

/// Refuses a request as an edge does before the first deployment. Then forwards requests, and loses the first two
/// responses.
async fn lossy_proxy(listener: TcpListener, edge: String, tries: Arc<AtomicU32>) {
    let (mut first, _) = listener.accept().await.unwrap();
    first.read_u8().await.unwrap();
    first.write_all(b"HTTP/1.1 404 Not Found\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    while let Ok((mut worker, _)) = listener.accept().await {
        let mut edge = TcpStream::connect(&edge).await.unwrap();
        let is_lost = tries.fetch_add(1, Ordering::SeqCst) < 2;
        tokio::spawn(async move {
            let (mut from_worker, mut to_worker) = worker.split();
            let (mut from_edge, mut to_edge) = edge.split();
            let back = async {
                if is_lost {
                    from_edge.read_u8().await.map(u64::from)
                } else {
                    copy(&mut from_edge, &mut to_worker).await
                }
            };
            tokio::select! { _ = copy(&mut from_worker, &mut to_edge) => {}, _ = back => {} }
        });
    }
}

#[test]
fn a_step_books_once_although_its_answers_are_lost() {
    const TRAVEL: Fun<String, (u16, String)> = Fun::new("travel");
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    deploy(primary.address(), "hotel", hotel(), &[]).unwrap();
    put_room(primary.address(), "by the sea/1", 5);
    let edge = edge(primary.address(), &[]);
    let tries = Arc::<AtomicU32>::default();
    let (status, code) = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let listener = TcpListener::bind(ANY).await.unwrap();
        let hotel = Edge::new(&format!("http://{}/hotel", listener.local_addr().unwrap())).unwrap();
        tokio::spawn(lossy_proxy(listener, edge.address().to_owned(), tries.clone()));
        let travel = move |ctx: Ctx, room: String| {
            let hotel = hotel.clone();
            async move { hotel.call(&ctx, "book", &[&room, "1"], "").await.map(|booked| (booked.status, booked.body)) }
        };
        let functions = Worker::local(fixture.folder.path().join("worker")).on(TRAVEL, travel).start().await.unwrap();
        functions.call(TRAVEL, &"by the sea".to_owned()).await.unwrap()
    });
    assert_eq!((status, tries.load(Ordering::SeqCst)), (200, 3));
    edge.post("/hotel/room/by%20the%20sea/1").assert_matches(200, &format!(r#"{{"free":4,"codes":["{code}"]}}"#));
}
