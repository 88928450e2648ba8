//! A social network, a forum and a hotel's site. Every value is a list of texts, the newest first. Each function takes
//! a subject and a user, both numbers below 1000.

use edge_fn::{Call, Db, Reply};

use crate::work;

edge_fn::export!(login, timeline, profile, post, follow);
edge_fn::export!(stories, view, vote, submit);
edge_fn::export!(search, recommend, attractions, book, review);

const SUBJECTS: usize = 1000;
/// The maximum number of entries in a list.
const KEPT: usize = 10;

fn login(call: &Call, db: &mut Db) -> Reply {
    show(db, &[key("user", call)], 210)
}

fn timeline(call: &Call, db: &mut Db) -> Reply {
    show(db, &[key("timeline", call)], 120)
}

fn profile(call: &Call, db: &mut Db) -> Reply {
    show(db, &[key("user", call), key("posts", call)], 125)
}

/// Which timelines it writes depends on what it reads.
fn post(call: &Call, db: &mut Db) -> Reply {
    let followers = list(db, &key("followers", call));
    let timelines = followers.iter().map(|follower| format!("timeline/{follower}"));
    add(db, &timelines.chain([key("posts", call)]).collect::<Vec<_>>(), &text(call), 105)
}

fn follow(call: &Call, db: &mut Db) -> Reply {
    add(db, &[key("followers", call)], call.arg(1), 15)
}

fn stories(call: &Call, db: &mut Db) -> Reply {
    show(db, &[key("stories", call)], 210)
}

fn view(call: &Call, db: &mut Db) -> Reply {
    show(db, &[key("stories", call), key("votes", call)], 125)
}

fn vote(call: &Call, db: &mut Db) -> Reply {
    add(db, &[key("votes", call)], call.arg(1), 15)
}

fn submit(call: &Call, db: &mut Db) -> Reply {
    add(db, &[key("stories", call)], &text(call), 20)
}

fn search(call: &Call, db: &mut Db) -> Reply {
    show(db, &[nearby("hotel", call), nearby("bookings", call)].concat(), 160)
}

fn recommend(call: &Call, db: &mut Db) -> Reply {
    show(db, &nearby("reviews", call), 205)
}

fn attractions(call: &Call, db: &mut Db) -> Reply {
    show(db, &[key("hotel", call)], 110)
}

fn book(call: &Call, db: &mut Db) -> Reply {
    add(db, &[key("bookings", call)], call.arg(1), 250)
}

fn review(call: &Call, db: &mut Db) -> Reply {
    add(db, &[key("reviews", call)], &text(call), 10)
}

fn key(kind: &str, call: &Call) -> String {
    format!("{kind}/{}", call.arg(0))
}

/// The keys of the subject and the four after it.
fn nearby(kind: &str, call: &Call) -> Vec<String> {
    let first = call.arg(0).parse().unwrap_or(0) % SUBJECTS;
    (first..first + 5).map(|subject| format!("{kind}/{}", subject % SUBJECTS)).collect()
}

fn text(call: &Call) -> String {
    format!("{:020} by {}", call.seed(), call.arg(1))
}

fn list(db: &mut Db, key: &str) -> Vec<String> {
    db.get(key).unwrap_or_default()
}

fn show(db: &mut Db, keys: &[String], milliseconds: u32) -> Reply {
    let lists: Vec<_> = keys.iter().map(|key| list(db, key)).collect();
    work(db, &[], milliseconds);
    Reply::json(200, &lists)
}

fn add(db: &mut Db, keys: &[String], entry: &str, milliseconds: u32) -> Reply {
    let lists: Vec<_> = keys.iter().map(|key| list(db, key)).collect();
    work(db, &keys.iter().map(String::as_str).collect::<Vec<_>>(), milliseconds);
    for (key, mut list) in keys.iter().zip(lists) {
        list.insert(0, entry.to_owned());
        list.truncate(KEPT);
        db.put(key, &list);
    }
    Reply::text(200, "done")
}
