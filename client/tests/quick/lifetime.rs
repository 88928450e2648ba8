//! A close with a deadline, and a client in a forked child.

#![allow(unsafe_code, reason = "the standard library cannot fork")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flexlog_client::{AppendError, Client, ReadError, SeqNum, SubscribeError};
use tokio::runtime::{Builder, Runtime};

use crate::fake::{Node, number};
use crate::{over_tcp, record};

unsafe extern "C" {
    fn fork() -> i32;
    safe fn waitpid(process: i32, status: &mut i32, options: i32) -> i32;
    safe fn alarm(seconds: u32) -> u32;
    safe fn _exit(status: i32) -> !;
}

#[tokio::test]
async fn a_close_gives_up_only_at_its_deadline() {
    let node = Node::new();
    let client = over_tcp(&node, Client::builder()).await;
    let answered = client.color("c").await.unwrap().submit(record("answered")).await.unwrap();
    assert!(client.close_within(Duration::MAX).await);
    assert_eq!(answered.await, Ok(number(0)));

    let client = over_tcp(&node, Client::builder()).await;
    let log = client.color("c").await.unwrap();
    node.tell(|state| state.hold = true);
    let held = log.submit(record("held")).await.unwrap();
    assert!(!client.clone().close_within(Duration::from_millis(10)).await);
    assert!(matches!(held.await, Err(AppendError::Stopped { .. })));
    assert!(!client.close_within(Duration::MAX).await);
}

/// Runs `work` in a forked child, and returns its wait status.
fn in_child(work: impl Future<Output = ()>) -> i32 {
    // SAFETY: the child runs only the client, which supports this, and never returns.
    let child = unsafe { fork() };
    if child == 0 {
        alarm(60);
        let run = || Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
        _exit(catch_unwind(AssertUnwindSafe(run)).is_err().into());
    }
    let mut status = -1;
    waitpid(child, &mut status, 0);
    status
}

#[test]
fn a_forked_child_connects_and_leaves_the_parents_client_alone() {
    const CHILDREN: usize = 10;
    let runtime = Runtime::new().unwrap();
    let node = Node::new();
    let address = runtime.block_on(node.serve_tcp());
    let client = runtime.block_on(Client::connect(&address)).unwrap();
    let log = runtime.block_on(client.color("c")).unwrap();
    let fork_one = |_| {
        let mut events = log.subscribe(SeqNum::MIN);
        let pending = runtime.block_on(log.submit(record("parent"))).unwrap();
        in_child(async {
            assert!(matches!(pending.await, Err(AppendError::Stopped { .. })));
            assert!(matches!(events.next().await, Some(Err(SubscribeError::Stopped { .. }))));
            assert!(matches!(log.tail().await, Err(ReadError::Stopped { .. })));
            assert!(log.append("inherited").await.unwrap_err().to_string().contains("fork"));
            client.clone().close().await;
            Client::connect(&address).await.unwrap().color("c").await.unwrap().append("child").await.unwrap();
        })
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|threads| {
        threads.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                runtime.block_on(log.tail()).unwrap();
            }
        });
        let statuses: [i32; CHILDREN] = std::array::from_fn(fork_one);
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(statuses, [0; CHILDREN]);
    });
    assert_eq!(runtime.block_on(log.append("last")), Ok(number(2 * CHILDREN as u32)));
    assert_eq!(node.state.lock().connections, 1 + CHILDREN);
}
