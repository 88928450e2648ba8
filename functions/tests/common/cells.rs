//! Cells for the tests of stores.

use flexlog_functions::{Cell, Store};
use flexlog_protocol::SeqNum;

pub fn cell(value: u64, number: u64) -> Cell {
    Cell { value: Some(value.to_string()), version: (SeqNum::from_raw(number), 0), expires: 0 }
}

/// What is deleted or expired is gone once the floor has passed it: these stores do not keep what they need not.
pub async fn leaves_nothing(store: &dyn Store) {
    let at = SeqNum::from_raw;
    for n in 0..10 {
        let deleted = Cell { value: None, ..cell(0, 5) };
        let expired = Cell { expires: 1000 + n, ..cell(0, 5) };
        assert_eq!(store.put("t", &format!("deleted {n}"), deleted).await, Ok(true));
        assert_eq!(store.put("t", &format!("expired {n}"), expired).await, Ok(true));
    }
    assert_eq!(store.put("t", "stays", cell(1, 5)).await, Ok(true));
    assert_eq!(store.advance(at(0), at(5), Vec::new()).await, Ok(true));
    assert_eq!(store.list("t", "", 100).await.unwrap().0.len(), 21);
    assert_eq!(store.advance(at(5), at(6), Vec::new()).await, Ok(true));
    assert_eq!(store.list("t", "", 100).await, Ok((vec![("stays".to_owned(), cell(1, 5))], at(6))));
}
