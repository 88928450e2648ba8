//! Every workload at a tiny size, for function only: each checks its own data, and fails if that is wrong.

use clap::{Parser, ValueEnum};
use serde_json::json;

use super::{CacheArgs, Workload, measure};

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    args: CacheArgs,
}

#[test]
fn every_workload_finds_its_writes_at_all_sites() {
    let folder = tempfile::tempdir().unwrap();
    let words = "cache --seconds 0.1 --users 50 --caches 4 --capacity 100 --think-ms 2 --load-clients 4 --load-sites 3 \
                 --load-seconds 0.1 --items 100 --stale-caches 10 --stale-users 50 --stale-think-ms 5 --failover-scale 0.02 \
                 --ycsb-caches 2 --tmpfs";
    let args = &Command::parse_from(words.split(' ').chain(folder.path().to_str())).args;
    std::thread::scope(|scope| {
        for (workload, rows) in Workload::value_variants().iter().zip([9, 12, 6, 4, 9, 22, 3]) {
            scope.spawn(move || {
                let found = json!(measure(args, *workload).unwrap());
                assert_eq!(found["rows"].as_array().unwrap().len(), rows, "{found}");
                // In so short a time a slow machine may come to no write, but where the first transaction is one.
                assert!(*workload != Workload::Direct || found["writes_checked"].as_u64().unwrap() >= 2, "{found}");
            });
        }
    });
}
