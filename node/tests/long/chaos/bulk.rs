//! A bulk load on the smallest areas, during which the members of a shard stage different appends.

use flexlog_testkit::Seeded;
use futures::stream::{self, StreamExt as _};

use super::{Chaos, FILLERS, PATIENT};

/// Each of two clients appends more than an area can stage, with much of it in flight.
const APPENDS: usize = 96;
const APPEND_BYTES: usize = 128 << 10;
const IN_FLIGHT: usize = 48;

impl Chaos {
    /// Loads a shard while the replica `at` has a fault. Every append must succeed without a trim.
    pub async fn bulk_load(&self, shard: usize, at: usize, seeded: &mut Seeded) {
        self.tell("gets a bulk load", at, "");
        let load = async |first| {
            let client = self.fleet.client(first, PATIENT * self.fleet.slowness).await;
            // This fails while the metadata is unreachable.
            let Ok(log) = client.existing_color(FILLERS[shard].0).await else { return };
            let appends = stream::iter(0..APPENDS).map(|_| log.append(vec![7; APPEND_BYTES]));
            let numbers: Vec<_> = appends.buffered(IN_FLIGHT).map(Result::unwrap).collect().await;
            client.close().await;
            assert!(numbers.is_sorted());
        };
        tokio::join!(load(at), load(at + 1), self.any(at, seeded));
    }
}
