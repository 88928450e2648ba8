//! A gateway whose requests to the log are slow.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_client::Client;
use flexlog_kafka::{Config, Node, Principal};
use flexlog_testkit::proxy::{Delay, Proxy};
use flexlog_testkit::{Server, free_addresses, memory_folder, turn, until};
use tokio::net::TcpListener;
use tokio::runtime::Builder;

use super::client::*;

struct Distant(Proxy);

#[async_trait]
impl Node for Distant {
    async fn connect(&self, _token: Option<&str>) -> Result<Client, String> {
        self.connect_as_node().await
    }

    async fn connect_as_node(&self) -> Result<Client, String> {
        Client::connect(&self.0.address.to_string()).await.map_err(|error| error.to_string())
    }

    fn principal(&self, _token: Option<&str>) -> Option<Box<dyn Principal>> {
        None
    }
}

#[test]
fn old_offsets_are_derived_although_that_takes_longer_than_a_fetch() {
    const EPOCHS: i64 = 12;
    let _turn = turn();
    let (folder, address) = (memory_folder(), free_addresses(1).remove(0));
    let start = |options: &[&str]| Server::start_at(folder.path(), "127.0.0.1:0", options);
    // The label leaves space for only a few rows, so the others are derived.
    start(&[]).run(&["color", "create", "t", "--label", &format!("l={}", "v".repeat(990))]);
    for offset in 0..EPOCHS {
        let _server = start(&["--kafka", &address]);
        assert_eq!(Kafka::connect(&address).produce("t", batch(NO_PRODUCER, [offset])), Ok(offset));
    }

    let server = start(&[]);
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let delay = Delay { round_trip: Duration::from_millis(150), is_precise: false };
    let proxy = Proxy::delaying(runtime.handle(), server.address.parse().unwrap(), delay).unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let reader = runtime.spawn_blocking(move || {
        let mut kafka = Kafka::connect(&address);
        (kafka.fetch("t", 0), until("a fetch succeeds", || kafka.fetch("t", 0)))
    });
    let gateway = flexlog_kafka::serve(listener, Config::new(Arc::new(Distant(proxy))), pending());
    let (first, later) = runtime.block_on(async {
        tokio::select! {
            fetched = reader => fetched.unwrap(),
            () = gateway => unreachable!("it is never stopped"),
        }
    });
    assert!(first.is_err(), "the first fetch must time out, or the delay is too short for this test");
    assert_eq!(later[..1], dense(0, [0]));
}
