//! A Byzantine client: it has a valid token, and violates the protocol. It may write below `junk/`, where the model
//! does not look; anywhere else all invariants hold as if it were not there.

use std::sync::Arc;

use flexlog_cache_core::limits::MAX_TIME_STEP;
use flexlog_cache_core::message::{Body, Call, Point, Resume, ToSite, VERSION};
use flexlog_cache_core::{Blob, Day, Dot, Name, Op, Secret, Table, Write, frame};

use crate::invariants::Check;
use crate::plan::ADDRESSES;
use crate::users::{self, BYZANTINE, NAMES, USERS};
use crate::world::{Event, World};

impl World {
    /// Opens one connection, and sends all of its messages.
    pub(crate) fn misbehave(&mut self) -> Check {
        if !self.is_fault_phase() {
            return Ok(());
        }
        self.within(1000, Event::Misbehave);
        let place = self.rng.below(ADDRESSES);
        let socket = self.dial(None, BYZANTINE, place);
        self.open(socket)?;
        let hello = ToSite::Hello { version: VERSION, token: USERS[BYZANTINE].to_owned() };
        let resume = Resume { point: self.forge_point(), ..Resume::default() };
        let mut messages = vec![hello, ToSite::Resume(resume), self.forge_run()];
        messages.retain(|_| self.rng.percent(95));
        messages.extend((0..self.rng.below(10)).map(|_| self.forge_message()));
        for mut frame in messages.iter().flat_map(frame::split) {
            if self.rng.percent(4) {
                let at = self.rng.below(frame.len());
                frame[at] ^= 1 << self.rng.below(8);
            }
            self.request(socket, Some(frame));
        }
        self.after(1000, Event::ToSite { socket, frame: None });
        self.count("byzantine connections");
        Ok(())
    }

    /// Usually an empty vector, as a new cache has; otherwise one that claims a site's newest dots are stable.
    fn forge_point(&mut self) -> Point {
        let mut point = Point::default();
        if self.rng.percent(15) {
            let site = &self.sites[self.rng.below(self.sites.len())];
            point.vector.add(Dot { site: site.id, n: site.log.vector.get(site.id) });
        }
        point
    }

    /// It has few runs, so that sites get different transactions under one count.
    fn forge_run(&mut self) -> ToSite {
        let day = self.rng.pick(&[self.today, self.today, self.today, Day(0), Day(u32::MAX)]);
        ToSite::Run { secret: Secret([self.rng.pick(&[1, 2, 3]); 16]), day }
    }

    fn forge_message(&mut self) -> ToSite {
        let scope = users::scopes(&[self.rng.pick(&["/", "doc/", "doc/a/", "user/1", "junk/"])]).pop();
        match (self.rng.below(12), scope) {
            (0, Some(scope)) => ToSite::Follow(scope),
            (1, Some(scope)) => ToSite::Unfollow(scope),
            (2, _) => self.forge_run(),
            (3, _) if self.rng.percent(20) => ToSite::Probe(self.forge_point()),
            (3..6, _) => ToSite::Again,
            _ => {
                let count = if self.rng.percent(3) { u64::MAX } else { self.now / 1000 + self.rng.within(0..3) };
                let far = MAX_TIME_STEP * self.rng.within(1..4);
                ToSite::Submit { count, time: self.rng.pick(&[0, 1, 5, far, far, u64::MAX]), body: self.forge_body() }
            }
        }
    }

    fn forge_body(&mut self) -> Body {
        let (value, other) = (self.rng.pick(&["1", "1", "1", "01", "{"]), self.rng.pick(&NAMES));
        let op = match self.rng.below(7) {
            0 => return Body::Empty,
            1 => {
                return Body::Call(Arc::new(Call {
                    procedure: "none".to_owned(),
                    input: value.into(),
                    who: "1".to_owned(),
                }));
            }
            2 => Op::Assign(value.into()),
            3 => Op::Put { table: Table::Set, key: value.into(), seen: Vec::new(), value: Some("".into()) },
            4 => Op::Edit(Blob(self.rng.pick(&[&[0u8, 0][..], &[9]]).into())),
            _ => Op::Count(1),
        };
        let name = Name::try_from(if self.rng.percent(80) { "junk/1" } else { other });
        Body::Writes(name.into_iter().map(|name| Arc::new(Write { name, ops: vec![op.clone(); 2] })).collect())
    }
}
