//! Frozen workers, silent networks and locked tables.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use flexlog_functions::Store;
use flexlog_testkit::database::Database;
use flexlog_testkit::{free_port, until};
use futures::future::join_all;
use tokio_postgres::NoTls;

use super::{listen, query, run, url};
use crate::cells::{at, cell, copies};
use crate::server::{open, try_open, with_retries};

/// What happens to a worker's connections.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// The worker receives nothing, as if it were frozen.
    NoResponses,
    /// The server receives everything before the next `COMMIT`, and never learns that the worker is gone.
    CutBeforeCommit,
}

/// The message that commits: its type, its length and its text.
const COMMIT: &[u8] = b"Q\0\0\0\x0bCOMMIT\0";

/// Opens a store with short timeouts behind a relay, which injects the fault that is set.
async fn open_behind_relay(port: u16) -> (Arc<dyn Store>, Arc<Mutex<Fault>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("{}?sslmode=disable&request_timeout=2", url(listener.local_addr().unwrap().port()));
    let fault = Arc::new(Mutex::new(Fault::None));
    let shared = Arc::clone(&fault);
    thread::spawn(move || {
        for worker in listener.incoming().map_while(Result::ok) {
            let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            for (source, target, is_response) in [(&worker, &server, false), (&server, &worker, true)] {
                let (source, target) = (source.try_clone().unwrap(), target.try_clone().unwrap());
                let fault = Arc::clone(&shared);
                thread::spawn(move || forward(source, target, is_response, &fault));
            }
        }
    });
    (with_retries(|| try_open(&address, "bank")).await, fault)
}

fn forward(mut source: TcpStream, mut target: TcpStream, is_response: bool, fault: &Mutex<Fault>) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = source.read(&mut buffer) {
        let bytes = &buffer[..length];
        let commit = bytes.windows(COMMIT.len()).position(|window| window == COMMIT);
        match (*fault.lock().unwrap(), commit) {
            (Fault::NoResponses | Fault::CutBeforeCommit, _) if is_response => {}
            // The opposite direction keeps the socket open.
            (Fault::CutBeforeCommit, Some(end)) => return target.write_all(&bytes[..end]).unwrap(),
            _ => _ = target.write_all(bytes),
        }
    }
    _ = target.shutdown(Shutdown::Write);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_worker_that_stalls_in_an_advance_does_not_stop_the_others() {
    let Some(mut database) = Database::postgres() else { return };
    let port = free_port();
    listen(&mut database, port, &[]);
    let other = open(&url(port)).await;
    let (stalled, fault) = open_behind_relay(port).await;

    // It commits without reading a single response, so it holds no lock across a round trip.
    *fault.lock().unwrap() = Fault::NoResponses;
    let error = stalled.advance(at(0), at(1), copies("t", 1, &cell(1, 0))).await.unwrap_err();
    assert!(error.why.contains("no response within 3s"), "{error}");
    assert_eq!(other.put("t", "a", cell(1, 1)).await, Ok(true));
    assert_eq!(other.get("t", "0").await, Ok((Some(cell(1, 0)), at(1))));
    *fault.lock().unwrap() = Fault::None;
    assert_eq!(with_retries(|| stalled.get("t", "a")).await, (Some(cell(1, 1)), at(1)));

    // The server ends a transaction whose commit does not arrive.
    *fault.lock().unwrap() = Fault::CutBeforeCommit;
    let advance = tokio::spawn(async move { stalled.advance(at(1), at(2), Vec::new()).await });
    until("the server ends the transaction", || database.process.log().contains("idle-in-transaction timeout"));
    advance.abort();
    assert_eq!(other.put("t", "b", cell(1, 1)).await, Ok(true));
    assert_eq!(other.advance(at(1), at(3), Vec::new()).await, Ok(true));
    assert_eq!(query(&database, &url(port), "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"), "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_for_a_locked_table_fail_and_leave_nothing_waiting() {
    let Some(database) = Database::postgres() else { return };
    let address = format!("{} pool_size=2 request_timeout=1", database.address());
    let store = with_retries(|| try_open(&address, "bank")).await;
    let (administrator, connection) = tokio_postgres::connect(&database.address(), NoTls).await.unwrap();
    tokio::spawn(connection);
    administrator.batch_execute("BEGIN; LOCK TABLE flexlog_cells").await.unwrap();

    let results = join_all((0..50).map(|_| store.put("t", "a", cell(1, 1)))).await;
    let errors: Vec<_> = results.into_iter().map(|result| result.unwrap_err().why).collect();
    assert!(errors.iter().any(|why| why.contains("all 2 connections were busy")), "{errors:?}");
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    until("the server cancels the statements", || run(&database, waiting) == "0");
    assert!(database.process.log().contains("statement timeout"));

    administrator.batch_execute("COMMIT").await.unwrap();
    assert_eq!(with_retries(|| store.get("t", "a")).await, (None, at(0)));
}

#[tokio::test]
async fn overlapping_puts_do_not_starve_an_advance() {
    let Some(database) = Database::postgres() else { return };
    let store = open(&database.address()).await;
    // Slow puts, so that one of them always holds the floor's row.
    run(
        &database,
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN PERFORM pg_sleep(0.02 + random() / 20); RETURN NEW; END';
         CREATE TRIGGER slow BEFORE INSERT ON flexlog_cells FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    let (count, mut counted) = tokio::sync::watch::channel(0);
    let puts = join_all((0..6).map(async |writer: u32| {
        for number in 1..=u64::MAX {
            store.put("t", &writer.to_string(), cell(0, number)).await.unwrap();
            count.send_modify(|count| *count += 1);
        }
    }));
    let advance = async {
        counted.wait_for(|count| *count >= 12).await.unwrap();
        store.advance(at(0), at(1), Vec::new()).await
    };
    tokio::select! {
        moved = advance => assert_eq!(moved, Ok(true)),
        _ = puts => unreachable!("the puts are endless"),
    }
}

#[tokio::test]
async fn a_frozen_host_does_not_hide_the_next_one() {
    let Some(mut database) = Database::postgres() else { return };
    let port = free_port();
    listen(&mut database, port, &[]);
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts = format!("{},127.0.0.1:{port}", frozen.local_addr().unwrap());
    let store = open(&format!("postgres://flexlog:secret@{hosts}/postgres?connect_timeout=1")).await;
    assert_eq!(store.put("t", "a", cell(1, 1)).await, Ok(true));
}
