//! A read and a read-modify-write, each with as much work as the caller says.

use edge_fn::{Call, Db, Reply};

use crate::work;

edge_fn::export!(read, add);

/// COUNTER/MILLISECONDS
fn read(call: &Call, db: &mut Db) -> Reply {
    let count: u64 = db.get(&format!("counter/{}", call.arg(0))).unwrap_or(0);
    if let Ok(milliseconds @ 1..) = call.arg(1).parse() {
        work(db, &[], milliseconds);
    }
    Reply::json(200, &count)
}

/// COUNTER/MILLISECONDS
fn add(call: &Call, db: &mut Db) -> Reply {
    let key = format!("counter/{}", call.arg(0));
    let count = db.get::<u64>(&key).unwrap_or(0) + 1;
    if let Ok(milliseconds @ 1..) = call.arg(1).parse() {
        work(db, &[&key], milliseconds);
    }
    db.put(&key, &count);
    Reply::json(200, &count)
}
