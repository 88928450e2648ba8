//! A client that follows a procedure. It is written as an `async fn` and polled by the scheduler alone, so a run stays
//! its seed. Whatever goes wrong for it ends it, as a crash would: the next one starts from what the cluster has.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use flexlog_protocol::api::{Answer, Request, RequestId};
use flexlog_protocol::holes::{PackedHoles, counted};
use flexlog_protocol::transfer::{Ask, ColorImage, Command, Image, Scope, ShardRequest};
use flexlog_protocol::{Color, Record, SeqNum};
use flexlog_replica::ConnId;

use crate::invariants::{Checked, Violation};
use crate::net::{Packet, Stream};
use crate::shape::shard_id;
use crate::world::{Owner, World};

/// Turns that a tool waits for an answer.
const PATIENCE: u32 = 40;

/// Why a tool ends early.
pub(crate) enum Stop {
    GivesUp,
    Broken(Violation),
}

impl From<Violation> for Stop {
    fn from(violation: Violation) -> Self {
        Self::Broken(violation)
    }
}

pub(crate) type Step<T = ()> = Result<T, Stop>;
type Deed = Box<dyn FnOnce(&mut World)>;

/// A tool's way to the world.
#[derive(Clone)]
pub(crate) struct Port {
    pub(super) conn: ConnId,
    deed: Rc<Cell<Option<Deed>>>,
    answers: Rc<RefCell<Vec<Answer>>>,
}

/// See the module.
pub(crate) struct Tool {
    port: Port,
    /// An answer has come since its last turn.
    is_stirred: bool,
    procedure: Pin<Box<dyn Future<Output = Step>>>,
}

impl Tool {
    pub(crate) fn hears(&mut self, answer: Answer) {
        self.is_stirred = true;
        self.port.answers.borrow_mut().push(answer);
    }

    pub(crate) fn waits(&self) -> bool {
        !self.is_stirred
    }
}

impl World {
    pub(crate) fn start_tool<F: Future<Output = Step> + 'static>(&mut self, at: usize, run: impl FnOnce(Port) -> F) {
        let port = Port { conn: self.connect(Owner::Tool(at)), deed: Rc::default(), answers: Rc::default() };
        self.transfers.tools[at] = Some(Tool { procedure: Box::pin(run(port.clone())), port, is_stirred: true });
    }

    pub(super) fn end_tool(&mut self, at: usize) {
        self.disconnect_all(|owner| owner == Owner::Tool(at));
    }

    /// It goes on until it has to wait.
    pub(crate) fn run_tool(&mut self, at: usize) -> Checked {
        let Some(mut tool) = self.transfers.tools[at].take() else { return Ok(()) };
        tool.is_stirred = false;
        loop {
            match tool.procedure.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Err(Stop::Broken(violation))) => return Err(violation),
                Poll::Ready(_) => {
                    self.end_tool(at);
                    return Ok(());
                }
                Poll::Pending => {}
            }
            let Some(deed) = tool.port.deed.take() else { break };
            deed(self);
        }
        self.transfers.tools[at] = Some(tool);
        Ok(())
    }
}

/// A snapshot, at the member that has it.
#[derive(Clone, Debug)]
pub(super) struct Taken {
    pub(super) member: usize,
    id: u64,
    pub(super) image: Image,
}

impl Taken {
    pub(super) fn of(&self, color: Color) -> ColorImage {
        self.image.colors.iter().find(|it| it.color == color).cloned().unwrap_or_default()
    }
}

/// Ends the tool's turn.
pub(super) async fn pause() {
    let mut is_over = false;
    poll_fn(|_| if std::mem::replace(&mut is_over, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

impl Port {
    /// Does something in the world, within this turn.
    pub(super) async fn with<T: 'static>(&self, deed: impl FnOnce(&mut World) -> T + 'static) -> T {
        let result = Rc::new(Cell::new(None));
        let slot = Rc::clone(&result);
        self.deed.set(Some(Box::new(move |world| slot.set(Some(deed(world))))));
        poll_fn(|_| result.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// The same tool, on a further connection.
    pub(super) async fn reconnected(&self) -> Self {
        let conn = self.conn;
        let other = self.with(move |world| world.conns.get(&conn).copied().map(|owner| world.connect(owner))).await;
        Self { conn: other.unwrap_or(conn), ..self.clone() }
    }

    pub(super) async fn one_in(&self, n: u64) -> bool {
        self.with(move |world| world.config.faults && world.chooser.one_in(n)).await
    }

    pub(super) async fn fresh_id(&self) -> u64 {
        self.with(|world| world.transfers.fresh_id()).await
    }

    /// Any member of each of these shards.
    pub(crate) async fn members(&self, shards: &[usize]) -> Vec<usize> {
        let shards = shards.to_vec();
        self.with(move |world| shards.iter().map(|at| world.chooser.pick(&world.history.shards[*at].view)).collect())
            .await
    }

    /// Waits for an answer that `meant` takes.
    pub(super) async fn answer(&self, meant: impl Fn(&Answer) -> bool) -> Step<Answer> {
        for _ in 0..PATIENCE {
            if let Some(answer) = self.answers.borrow_mut().extract_if(.., |answer| meant(answer)).next() {
                return Ok(answer);
            }
            pause().await;
        }
        Err(Stop::GivesUp)
    }

    /// Sends a request to each of these members, and waits for all answers.
    pub(super) async fn call(
        &self,
        members: &[usize],
        request: impl Fn(RequestId, usize) -> Request,
    ) -> Step<Vec<Answer>> {
        let (conn, mut ids, mut answers) = (self.conn, Vec::new(), Vec::new());
        self.answers.borrow_mut().clear();
        for &member in members {
            let (id, shard) = self.with(move |world| (world.transfers.fresh_id(), world.history.home(member))).await;
            let request = request(id, shard);
            self.with(move |world| world.outside().request(conn, member, request)).await;
            ids.push(id);
        }
        for id in ids {
            match self.answer(|answer| answer.id() == Some(id)).await? {
                Answer::Failed { .. } => return Err(Stop::GivesUp),
                answer => answers.push(answer),
            }
        }
        Ok(answers)
    }

    async fn ask(&self, members: &[usize], ask: Ask) -> Step<Vec<Answer>> {
        self.call(members, |id, shard| Request::Shard {
            id,
            request: Box::new(ShardRequest { shard: shard_id(shard), ask: ask.clone() }),
        })
        .await
    }

    /// Returns for each member whether its shard carried the command out.
    pub(crate) async fn try_command(&self, members: &[usize], command: Command) -> Step<Vec<bool>> {
        let answers = self.ask(members, Ask::Command(command)).await?;
        Ok(answers.iter().map(|answer| matches!(answer, Answer::Noted { commit: true, .. })).collect())
    }

    /// Gives up if a shard refuses.
    pub(crate) async fn command(&self, members: &[usize], command: Command) -> Step {
        if self.try_command(members, command).await?.contains(&false) { Err(Stop::GivesUp) } else { Ok(()) }
    }

    pub(super) async fn snapshots(&self, members: &[usize], id: u64, scope: Scope, is_held: bool) -> Step<Vec<Taken>> {
        self.command(members, Command::Snapshot { id, scope, is_held }).await?;
        // Images are far smaller than a piece here.
        let answers = self.ask(members, Ask::Image { id, offset: 0 }).await?;
        let taken = |(&member, answer): (&usize, Answer)| {
            let Answer::Aux { value, .. } = answer else { return None };
            let mut bytes = value.unwrap_or_default();
            let packed = PackedHoles::take_prefix(&mut bytes)?;
            let mut image = Image::from_bytes(bytes).ok()?;
            for color in &mut image.colors {
                if let Some(compacted) = packed.0.get(&color.color) {
                    color.holes.extend(compacted.holes.iter().map(counted));
                }
            }
            Some(Taken { member, id, image })
        };
        members.iter().zip(answers).map(taken).collect::<Option<_>>().ok_or(Stop::GivesUp)
    }

    /// Sends a member of a shard the removal that `request` returns for it, if any, and waits until it is committed.
    pub(super) async fn remove(
        &self,
        shard: usize,
        request: impl FnOnce(&mut World, usize, RequestId) -> Option<Request> + 'static,
    ) -> Step {
        let conn = self.conn;
        let sent = self.with(move |world| {
            let member = world.chooser.pick(&world.history.shards[shard].view);
            let id = world.transfers.fresh_id();
            let request = request(world, member, id)?;
            world.net.push(Stream::Request { conn, member }, Packet::Request(request));
            Some(id)
        });
        let Some(id) = sent.await else { return Ok(()) };
        match self.answer(|answer| answer.id() == Some(id)).await? {
            Answer::Noted { .. } => Ok(()),
            _ => Err(Stop::GivesUp),
        }
    }

    /// Nobody waits for the answers.
    pub(super) async fn release(&self, snapshots: &[Taken]) {
        for &Taken { member, id, .. } in snapshots {
            let conn = self.conn;
            self.with(move |world| {
                let request = ShardRequest { shard: shard_id(world.history.home(member)), ask: Ask::Release(id) };
                world.outside().request(conn, member, Request::Shard { id: 0, request: Box::new(request) });
            })
            .await;
        }
    }

    /// All that the store has of these numbers.
    pub(super) async fn read(&self, of: &Taken, color: Color, numbers: Range<SeqNum>) -> Step<Vec<(SeqNum, Record)>> {
        let (mut from, upto, mut all) = (numbers.start, numbers.end, Vec::new());
        while from < upto {
            let answer = self.ask(&[of.member], Ask::Records { id: of.id, color, from, upto }).await?.pop();
            let Some(Answer::Delivered { records, upto: covered, .. }) = answer else { return Err(Stop::GivesUp) };
            all.extend(records.to_records());
            from = covered;
        }
        Ok(all)
    }
}
