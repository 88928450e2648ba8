//! Books the rooms of a hotel, near the guests, and never the last one twice. `./build` compiles it to `hotel.wasm`.
//!
//! ```sh
//! flexlog-edge dev hotel.wasm --rtt 70ms
//! flexlog-edge put hotel room/7/0101 '{"free": 3, "codes": []}'
//! curl -X POST 127.0.0.1:8080/hotel/book/7/0101
//! ```

use edge_fn::{Call, Db, Reply};

/// A kind of room for one night: how many are free, and the codes of those that are booked.
#[derive(serde::Serialize, serde::Deserialize)]
struct Room {
    free: u32,
    codes: Vec<String>,
}

edge_fn::export!(book, room, cancel);

/// POST /hotel/book/ROOM/NIGHT
fn book(call: &Call, db: &mut Db) -> Reply {
    if call.method() != "POST" {
        return wrong_method("POST");
    }
    let key = key(call);
    let Some(mut room) = db.get::<Room>(&key) else { return Reply::text(404, "no such room") };
    if room.free == 0 {
        return Reply::text(409, "fully booked");
    }
    db.will_write(&[&key]); // optional: the slow part follows, so validate the reads meanwhile
    let code = slow_code(call.seed());
    room.free -= 1;
    room.codes.push(code.clone());
    db.put(&key, &room);
    Reply::text(200, code)
}

/// GET /hotel/room/ROOM/NIGHT. A durable function calls it with POST.
fn room(call: &Call, db: &mut Db) -> Reply {
    if !["GET", "HEAD", "POST"].contains(&call.method()) {
        return wrong_method("GET, HEAD, POST");
    }
    match db.get::<Room>(&key(call)) {
        Some(room) => Reply::json(200, &room),
        None => Reply::text(404, "no such room"),
    }
}

/// POST /hotel/cancel/ROOM/NIGHT/CODE
fn cancel(call: &Call, db: &mut Db) -> Reply {
    if call.method() != "POST" {
        return wrong_method("POST");
    }
    let key = key(call);
    let Some(mut room) = db.get::<Room>(&key) else { return Reply::text(404, "no such room") };
    let Some(at) = room.codes.iter().position(|code| code == call.arg(2)) else {
        return Reply::text(404, "no such booking");
    };
    room.codes.remove(at);
    room.free += 1;
    db.put(&key, &room);
    Reply::text(200, "cancelled")
}

fn key(call: &Call) -> String {
    format!("room/{}/{}", call.arg(0), call.arg(1))
}

fn wrong_method(allowed: &str) -> Reply {
    Reply::text(405, format!("use {allowed}")).with_header("allow", allowed)
}

/// Simulates real work: about 30 ms.
fn slow_code(seed: u64) -> String {
    (0..std::hint::black_box(20_000_000)).fold(seed, |x, i| x.rotate_left(5) ^ i).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_room_stays_full() {
        let mut db = Db::of([("room/7/0101", Room { free: 0, codes: vec![] })]);
        assert_eq!(book(&Call::post("7/0101"), &mut db).status, 409);
    }

    #[test]
    fn a_booking_takes_a_room_until_it_is_cancelled_once() {
        let mut db = Db::of([("room/7/0101", Room { free: 1, codes: vec![] })]);
        let code = String::from_utf8(book(&Call::post("7/0101").with_seed(1), &mut db).body).unwrap();
        assert_eq!(book(&Call::post("7/0101"), db.next_call()).status, 409);
        let back = Call::post(&format!("7/0101/{code}"));
        assert_eq!(cancel(&back, db.next_call()).status, 200);
        assert_eq!(cancel(&back, db.next_call()).status, 404);
        assert_eq!(room(&Call::get("7/0101"), db.next_call()).body, br#"{"free":1,"codes":[]}"#);
    }

    #[test]
    fn unknown_rooms_and_wrong_methods_are_refused() {
        for function in [book, room, cancel] {
            assert_eq!(function(&Call::post("8/0101"), &mut Db::new()).status, 404);
        }
        assert_eq!(room(&Call::new("DELETE", "7/0101"), &mut Db::new()).status, 405);
        for function in [book, cancel] {
            assert_eq!(function(&Call::get("7/0101"), &mut Db::new()).status, 405);
        }
    }
}
