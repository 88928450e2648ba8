//! A process that holds a position whose shard it cannot lead, while it runs: it says why, and lets others try.
//!
//! A process that starts ends instead, with the reason. One that has taken over, or claimed its position again, would keep
//! it in silence: its heartbeats are answered. After a while it answers them as one that does not hold the position, so that a
//! standby takes over; where nobody does, it claims the position again itself. So the shard is led as soon as what keeps it from
//! that is mended, whoever is there then.

use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::standby::Input;

use super::Server;
use crate::holder::PositionHolder;

/// How long it keeps the position, and how long it then waits for others. Each try costs the members a write.
const PATIENCE: Duration = Duration::from_secs(5);

/// How far it is with that.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Stopped {
    /// Its shards are led, or it does not hold the position.
    #[default]
    No,
    /// People know that it cannot lead.
    Said,
    /// Others may take over.
    GivesWay,
}

impl Server {
    /// Looks whether this process can lead its shards still.
    pub(super) fn look_whether_stopped(self: &Rc<Self>, why: Option<String>) {
        let Some(why) = why else {
            self.stopped.set(Stopped::No);
            return;
        };
        if self.stopped.get() == Stopped::No {
            self.stopped.set(Stopped::Said);
            if self.is_news(&why) {
                tracing::error!(
                    why,
                    "this process holds the position and cannot lead: others may try, and it tries again"
                );
            }
            tokio::task::spawn_local(Rc::clone(self).give_way());
        }
    }

    async fn give_way(self: Rc<Self>) {
        tokio::time::sleep(PATIENCE).await;
        if self.stopped.get() != Stopped::Said {
            return;
        }
        self.stopped.set(Stopped::GivesWay);
        tokio::time::sleep(PATIENCE).await;
        if self.stopped.get() == Stopped::GivesWay && self.seat.as_ref().is_some_and(PositionHolder::is_held) {
            self.stand(Input::Again);
        }
    }
}
