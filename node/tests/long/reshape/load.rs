//! One client that appends to some colors and follows them, whatever becomes of the cluster. No append may fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;

use flexlog_client::{Client, ClientBuilder, Event, SeqNum};
use flexlog_testkit::history::{Done, check, join_all, missing, read_all};
use flexlog_testkit::until;
use tokio::time::MissedTickBehavior;

use super::rig::block_on;

#[derive(Default)]
struct Shared {
    clock: AtomicU64,
    is_over: AtomicBool,
    /// Acknowledged appends of each color.
    counts: Vec<AtomicU64>,
}

pub struct Load {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

impl Load {
    pub fn start(builder: ClientBuilder, seeds: String, colors: &[&str]) -> Self {
        let colors = Vec::from_iter(colors.iter().map(ToString::to_string));
        let shared = Arc::new(Shared { counts: colors.iter().map(|_| 0.into()).collect(), ..Shared::default() });
        let own = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            block_on(async {
                let client = builder.connect(seeds).await.unwrap();
                join_all(colors.iter().enumerate().map(|(at, color)| run(&client, color, &own, at)).collect()).await;
            });
        });
        let load = Self { shared, thread };
        load.goes_on();
        load
    }

    /// Waits until each color has got some more records.
    pub fn goes_on(&self) {
        let counts = || self.shared.counts.iter().map(|count| count.load(SeqCst));
        let before = Vec::from_iter(counts());
        until("more records", || {
            assert!(!self.thread.is_finished(), "the load has failed");
            let has_more = counts().zip(&before).all(|(now, before)| now > before + 3);
            has_more.then_some(()).ok_or_else(|| format!("appends stand still: {:?}", Vec::from_iter(counts())))
        });
    }

    /// Ends it, and checks every history.
    pub fn check(self) {
        self.goes_on();
        self.shared.is_over.store(true, SeqCst);
        self.thread.join().unwrap();
    }
}

async fn run(client: &Client, color: &str, shared: &Shared, at: usize) {
    const LAST: &str = "last";
    let log = client.color(color).await.unwrap();
    let append = async {
        let (mut done, mut pace) = (Vec::<Done>::new(), tokio::time::interval(Duration::from_millis(4)));
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while done.last().is_none_or(|last| last.payload != LAST) {
            pace.tick().await;
            let payload = if shared.is_over.load(SeqCst) { LAST.to_owned() } else { format!("{color}-{}", done.len()) };
            let sent = shared.clock.fetch_add(1, SeqCst);
            let number = log.append(payload.clone()).await.unwrap();
            done.push(Done { payload, number, sent, acknowledged: shared.clock.fetch_add(1, SeqCst) });
            assert!(log.tail().await.unwrap() > number, "{color}: its tail is behind {number}");
            shared.counts[at].fetch_add(1, SeqCst);
        }
        done
    };
    let follow = async {
        let (mut events, mut followed) = (log.subscribe(SeqNum::MIN), Vec::<(SeqNum, String)>::new());
        while followed.last().is_none_or(|(_, payload)| payload != LAST) {
            if let Event::Record { number, record } = events.next().await.unwrap().unwrap() {
                followed.push((number, String::from_utf8(record.payload().to_vec()).unwrap()));
            }
        }
        followed
    };
    let (done, followed) = tokio::join!(append, follow);
    let read = read_all(client, color).await;
    assert!(followed == read, "{color}: its subscriber got other records than there are");
    check(color, &done, &read, &missing(&read)).unwrap();
}
