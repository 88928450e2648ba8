//! The largest transactions must fit into a request to etcd, which is far smaller than the frame of a Raft entry.

use std::num::NonZeroU64;

use flexlog_protocol::limits::{MAX_COLOR_NAME_BYTES, MAX_LABEL_BYTES, MAX_LABELS};
use flexlog_protocol::{Color, Labels, ShardId};
use serde::Serialize;

use super::Transaction;
use crate::access::{Limit, MAX_GRANTS, MAX_LIMITS, MAX_TOKENS, Policy, Role, Scope, Subject, TokenRecord};
use crate::fields::Transfer;
use crate::key::Key;
use crate::metadata::Revision;
use crate::name::ColorName;
use crate::nodes::MAX_SHARDS;
use crate::operations::topics::BATCH;
use crate::operations::{MAX_MOVES, MAX_REASON_CHARS, MAX_RESTORES, Reservation};
use crate::record::ColorRecord;

const ETCD_REQUEST_BYTES: usize = 3 << 19;

fn len(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).unwrap().len()
}

/// Nearly each of its bytes takes two in JSON.
fn name(nth: usize) -> String {
    format!("{nth:\"<MAX_COLOR_NAME_BYTES$}")
}

#[test]
fn the_largest_policy_fits() {
    let principal = |nth: usize| format!("{nth:064}");
    let token = TokenRecord { principal: principal(0), created: u64::MAX, expires: Some(u64::MAX) };
    let most = Some(NonZeroU64::MAX);
    let limit = Limit { rate: most, bytes: most, connections: most, sessions: most };
    let policy = Policy {
        tokens: (0..MAX_TOKENS).map(|nth| (principal(nth), token.clone())).collect(),
        grants: (0..MAX_GRANTS)
            .map(|nth| (principal(nth), [(Scope::exact(name(nth)), Role::ALL.into())].into()))
            .collect(),
        limits: (0..MAX_LIMITS).map(|nth| (Subject::Colors(Scope::exact(name(nth))), limit)).collect(),
        ..Policy::default()
    };
    assert!(len(&Transaction::new().put(Key::Access, policy)) < ETCD_REQUEST_BYTES);
}

/// A batch that creates, changes, names or deletes colors also writes the cluster's record.
#[test]
fn the_largest_batch_of_colors_fits_beside_all_transfers_and_reservations() {
    let value = "\u{1}".repeat(MAX_LABEL_BYTES / MAX_LABELS - 1);
    let labels: Labels = ('A'..).take(MAX_LABELS).map(|name| (name.to_string(), value.clone())).collect();
    let mut batch = Transaction::new();
    for nth in 0..BATCH {
        let (color, name) = (Color(u64::MAX - nth as u64), ColorName::new(name(nth)).unwrap());
        let record = ColorRecord::new(color, name.clone(), vec![ShardId(u32::MAX); MAX_SHARDS as usize]);
        batch = batch.when_absent(Key::ColorName(name.clone())).put(Key::ColorName(name), color);
        batch = batch.replace(Key::Color(color), Revision(u64::MAX), record.with_labels(labels.clone()));
    }

    let (color, most) = (Color(u64::MAX), u64::MAX);
    let restore = Transfer {
        name: ColorName::new(name(0)).unwrap(),
        from: None,
        to: color,
        attempt: most,
        failure: None,
        run: Some(most),
    };
    let failed_move =
        Transfer { from: Some(color), failure: Some("\u{1}".repeat(MAX_REASON_CHARS)), ..restore.clone() };
    let names = Vec::from_iter((0..30_000).map(name));
    let reservation = Reservation::of(&Vec::from_iter(names.iter().map(String::as_str)));
    // Four such filters are the limit. Many small ones have fewer words, but more names.
    let reservations = 4 * len(&reservation) + 64 * len(&name(0));
    let cluster = MAX_RESTORES * len(&restore) + MAX_MOVES * len(&failed_move) + reservations;
    assert!(len(&batch) + cluster < ETCD_REQUEST_BYTES, "{} and {cluster}", len(&batch));
}
