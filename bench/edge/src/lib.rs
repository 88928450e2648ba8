//! The functions that benchmarks and tests of edges call. `./build` compiles them to `apps.wasm`.
//!
//! Work is simulated by sleeping, so that few cores can act like many: nodes need `--allow-pause`.

mod applications;
mod counters;
mod steps;

use edge_fn::{Call, Db, Reply};

edge_fn::export!(load, touch);

/// POST, with pairs of key and text as JSON: puts each text as it is.
fn load(call: &Call, db: &mut Db) -> Reply {
    let Ok(values) = call.json::<Vec<(String, String)>>() else { return Reply::text(400, "expected pairs of texts") };
    values.iter().for_each(|(key, value)| db.put_bytes(key, value));
    Reply::text(200, "")
}

/// POST, with keys as JSON: reads them, so that the edge caches them.
fn touch(call: &Call, db: &mut Db) -> Reply {
    let Ok(keys) = call.json::<Vec<String>>() else { return Reply::text(400, "expected keys") };
    Reply::json(200, &keys.iter().filter_map(|key| db.get_bytes(key)).count())
}

/// Starts the validation, and works meanwhile.
fn work(db: &mut Db, will_write: &[&str], milliseconds: u32) {
    db.will_write(will_write);
    #[cfg(target_arch = "wasm32")]
    edge_fn::pause(milliseconds);
    #[cfg(not(target_arch = "wasm32"))]
    std::thread::sleep(std::time::Duration::from_millis(milliseconds.into()));
}
