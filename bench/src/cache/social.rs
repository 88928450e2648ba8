//! SwiftSocial, the application of four workloads. A user has a profile, a set of friends, and a wall: a map with the newest posts, and
//! a counter of all. Of each ten transactions of a client one posts to the own or a friend's wall, some read a stranger, and the others
//! the user or a friend. A read is of the profile, and either the wall or the friends.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use flexlog_cache::{Cache, Commit, Stop, Txn};
use flexlog_testkit::proxy::Proxy;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout_at};

use super::CacheArgs;
use super::audit::{self, Tally};
use super::client::{self, Timed, Way, timed, verify};
use super::rig::{Links, Rig};
use crate::Outcome;
use crate::chance::Chance;

const FRIENDS: usize = 25;
/// A wall keeps so many posts, so that a transaction costs the same all through a run.
const POSTS: i64 = 5;

/// Where a client's cache is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheMode {
    /// With the client; of this capacity.
    Client(usize),
    /// As `Client`, and filled up with strangers as after long use, so that each miss evicts something.
    FullClient(usize),
    /// With the application on the site's thread, and of capacity 0, as in the paper. Each transaction pays the client's round trip.
    Site {
        /// Whether a write waits until it is durable.
        waits: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Act {
    Post,
    ReadWall,
    ReadFriends,
}

fn names(user: usize) -> [String; 3] {
    ["profile", "wall", "friends"].map(|part| format!("user/{user}/{part}"))
}

fn profile(user: usize) -> String {
    format!("{user:0>100}")
}

fn friends(user: usize, users: usize) -> Vec<usize> {
    let (mut chance, mut friends) = (Chance(user as u64), BTreeSet::new());
    while friends.len() < FRIENDS {
        friends.extend(Some(chance.below(users)).filter(|friend| *friend != user));
    }
    Vec::from_iter(friends)
}

fn post(tx: &mut Txn<'_, '_>, wall: &str, number: i64) -> Result<(), Stop> {
    tx.map(wall).put(&(number % POSTS).to_string(), format!("{number:0>60}"))
}

/// Gives how many posts the wall had since the loading, if it reads that.
fn transaction(tx: &mut Txn<'_, '_>, act: Act, user: usize) -> Result<Option<i64>, Stop> {
    let [about, wall, friends] = &names(user);
    if act == Act::Post {
        let count = tx.counter(wall).get()?;
        post(tx, wall, count)?;
        return tx.counter(wall).add(1).map(|()| Some(count));
    }
    tx.need([about, if act == Act::ReadWall { wall } else { friends }])?;
    verify(tx.register(about).get()? == Some(profile(user).into()), about)?;
    if act == Act::ReadFriends {
        return verify(tx.set(friends).get()?.len() == FRIENDS, friends).map(|()| None);
    }
    verify(tx.map(wall).entries()?.len() as i64 == POSTS, wall)?;
    tx.counter(wall).get().map(Some)
}

/// One transaction.
pub(super) struct Sample {
    pub(super) client: usize,
    pub(super) round_trip: Duration,
    pub(super) act: Act,
    /// Whose objects it has used.
    pub(super) user: usize,
    /// What it has read of the wall's counter.
    pub(super) posts: Option<i64>,
    pub(super) has_missed: bool,
    pub(super) time: Duration,
    pub(super) ended: Instant,
}

pub(super) struct Client {
    number: usize,
    pub(super) cache: Cache,
    pub(super) proxies: Vec<Proxy>,
    /// Transactions that were not run, as they had missed while no site answered.
    pub(super) offline: usize,
    mode: CacheMode,
    round_trip: Duration,
    site: Handle,
    /// The user first, then the friends.
    circle: Vec<usize>,
    chance: Chance,
    /// What is left of the present ten. They are drawn without replacement, so that the shares are exact in short runs too.
    cards: Vec<usize>,
    last_write: Option<Commit>,
}

impl Client {
    fn choose(&mut self, users: usize, strangers_in_ten: usize) -> (Act, usize) {
        if self.cards.is_empty() {
            self.cards.extend(0..10);
        }
        let card = self.cards.swap_remove(self.chance.below(self.cards.len()));
        let is_heads = self.chance.below(2) == 0;
        let (known, read) = (
            self.circle[self.chance.below(self.circle.len())],
            if is_heads { Act::ReadWall } else { Act::ReadFriends },
        );
        match card {
            0 => (Act::Post, if is_heads { self.circle[0] } else { known }),
            _ if card <= strangers_in_ten => (read, self.chance.below(users)),
            _ => (read, known),
        }
    }

    async fn perform(&self, act: Act, user: usize) -> Result<Timed<Option<i64>>, Stop> {
        let CacheMode::Site { waits } = self.mode else {
            return timed(&self.cache, |tx| transaction(tx, act, user)).await;
        };
        let (began, cache) = (Instant::now(), self.cache.clone());
        sleep(self.round_trip / 2).await;
        let at_site = self.site.spawn(async move {
            let done = timed(&cache, |tx| transaction(tx, act, user)).await?;
            if waits {
                done.commit.durable().await?;
            }
            Ok(done)
        });
        let done = at_site.await.unwrap_or(Err(Stop::Closed))?;
        sleep(self.round_trip / 2).await;
        Ok(Timed { time: began.elapsed(), ..done })
    }
}

/// How clients behave.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) think: Duration,
    pub(super) strangers_in_ten: usize,
}

/// Sites that have the users.
pub(super) struct Social {
    pub(super) rig: Rig,
    users: usize,
    tally: Tally,
}

impl Social {
    pub(super) async fn start(args: &CacheArgs, sites: usize, links: Links, users: usize) -> Outcome<Self> {
        let rig = Rig::start(args, sites, links, |config| config).await?;
        let write = |tx: &mut Txn<'_, '_>, user| {
            let [about, wall, set] = &names(user);
            tx.register(about).put(profile(user))?;
            (0..POSTS).try_for_each(|number| post(tx, wall, number))?;
            friends(user, users).into_iter().try_for_each(|friend| tx.set(set).add(friend))
        };
        audit::load(&rig, users, |user| names(user)[1..].to_vec(), write).await?;
        Ok(Self { rig, users, tally: Tally::default() })
    }

    /// Clients that are connected by the first of their `ways`, and whose caches have the user and the friends if they have room.
    pub(super) async fn clients<const N: usize>(
        &self,
        numbers: Range<usize>,
        mode: CacheMode,
        ways: impl Fn(usize) -> [Way; N],
    ) -> Outcome<Vec<Client>> {
        client::open_all(numbers, async |number| {
            let (ways, user) = (ways(number), number % self.users);
            let (Way { site, round_trip }, circle) = (ways[0], [vec![user], friends(user, self.users)].concat());
            let runtime = self.rig.runtime(site).clone();
            let (cache, proxies) = match mode {
                CacheMode::Client(capacity) | CacheMode::FullClient(capacity) => {
                    client::open(&self.rig, number, &ways, Cache::builder().capacity(capacity)).await?
                }
                CacheMode::Site { .. } => {
                    (runtime.spawn(self.rig.beside(site, &number.to_string()).open()).await??, Vec::new())
                }
            };
            // Another stream than that which chose the user's friends.
            let mut chance = Chance(!(number as u64));
            if let CacheMode::FullClient(capacity) = mode {
                let room = capacity.saturating_sub(3 * circle.len());
                client::fetch(&cache, &chance.recent(room, |chance| names(chance.below(self.users)).to_vec())).await?;
            }
            let kept = if matches!(mode, CacheMode::Client(1..) | CacheMode::FullClient(1..)) {
                &circle[..]
            } else {
                &circle[..1]
            };
            client::fetch(&cache, &Vec::from_iter(kept.iter().copied().flat_map(names))).await?;
            Ok(Client {
                number,
                cache,
                proxies,
                offline: 0,
                mode,
                round_trip,
                site: runtime,
                circle,
                chance,
                cards: Vec::new(),
                last_write: None,
            })
        })
        .await
    }

    /// Runs clients until `end`, each one transaction at a time, and waits until their writes are durable.
    pub(super) async fn run(&self, clients: &mut [Client], pace: Pace, end: Instant) -> Outcome<Vec<Sample>> {
        let samples = client::drive(clients, end, async |client| self.session(client, pace, end).await).await?;
        client::settle(clients.iter_mut().filter_map(|client| client.last_write.take())).await?;
        for sample in samples.iter().filter(|sample| sample.act == Act::Post) {
            let [_, wall, _] = names(sample.user);
            self.tally.add(wall, 1);
        }
        Ok(samples)
    }

    async fn session(&self, client: &mut Client, pace: Pace, end: Instant) -> Outcome<Vec<Sample>> {
        let mut samples = Vec::new();
        loop {
            if timeout_at(end.into(), client.chance.think(pace.think)).await.is_err() || Instant::now() >= end {
                return Ok(samples);
            }
            let (act, user) = client.choose(self.users, pace.strangers_in_ten);
            let Timed { value: posts, commit, time, has_missed } = match client.perform(act, user).await {
                Err(Stop::Offline(_)) => {
                    client.offline += 1;
                    continue;
                }
                done => done?,
            };
            if act == Act::Post {
                client.last_write = Some(commit);
            }
            let (round_trip, ended) = (client.round_trip, Instant::now());
            samples.push(Sample { client: client.number, round_trip, act, user, posts, has_missed, time, ended });
        }
    }

    /// Fails unless each site has each post once. Gives their number.
    pub(super) async fn check(self) -> Outcome<u64> {
        self.tally.check(&self.rig, 0).await
    }
}

/// Fails if transactions were left out, which would flatter the figures of the others.
pub(super) fn all_online(clients: &[Client]) -> Outcome<()> {
    match clients.iter().map(|client| client.offline).sum() {
        0_usize => Ok(()),
        count => Err(format!("{count} transactions found no site: run fewer caches, or on a quieter machine").into()),
    }
}
