//! Bugs planted to test the simulator, which must find each of them. The simulator plants some in its log and store;
//! the others have a switch beside the rule that they break.

/// A planted bug: one rule of the protocol that is broken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// A read returns the newest value instead of the value at the attempt's cursor.
    ReadsNow,
    /// A read queries the store before the log.
    StoreFirst,
    /// A logged answer is delivered while an unlogged operation is in flight.
    LoggedFirst,
    /// A call that has waited for its key reads as of its first record, and misses its predecessor's writes.
    NoTurn,
    /// Operations that were started but not awaited are dropped when the function returns.
    ForgetsAtTheEnd,
    /// A journal is appended to without a condition on its last record.
    NoCondition,
    /// The record after a pin lacks the index's tag.
    NotIndexed,
    /// The floor passes the read points of running calls.
    FoldsAll,
    /// The trim passes the pin of a waiting call.
    TrimsPins,
    /// A worker ignores a trimmed gap in the index.
    PassesGaps,
    /// An end record does not name the queue of its key.
    EndWithoutKey,
    /// A read accepts a cell although the floor is above its cursor.
    NoFloor,
    /// A dead worker's call is pinned at the end of its journal, although its attempt may have run further.
    PinsAnywhere,
    /// A snapshot omits the unfinished callees.
    ForgetsCalls,
    /// The log is trimmed up to the floor, even if this worker's index lags behind it.
    TrimsToFloor,
    /// Only a call's owner renews its pin.
    NoRepin,
    /// A resent call whose journal is trimmed does not look up its stored result.
    NoResult,
    /// The end of any callee that names a position answers it, even one of an earlier call with the same id.
    AnyCallee,
    /// A cancelled call does not wait for its callee.
    CancelsAtOnce,
    /// Effects start before the whole journal is replayed.
    BeginsEarly,
    /// A call is taken over without backoff, however many workers crashed while running it.
    NoBackoff,
    /// A logged read accepts a record below the floor.
    OldRecordsCount,
    /// A read accepts a record from before the last switch of modes.
    NoFrom,
    /// A worker accepts a store that lacks trimmed writes.
    AnyStore,
    /// The store in the log accepts a commit that was planned before the last one.
    CommitsLate,
    /// A copy of a cell does not replace another value with the same version.
    CopyLosesTie,
    /// A replay of the store in the log accepts puts below the floor until its first commit.
    ReplayForgetsFloor,
    /// A series of unlogged operations is never interrupted by a barrier record.
    NoBarrier,
    /// Deadlock detection looks only at a call's own chain of callers.
    OnlyCallers,
    /// A switch of modes does not wait for older calls.
    SwitchesAtOnce,
    /// A cancellation counts as delivered to an operation that the function does not await.
    CancelIsLost,
    /// A cancellation also ends shielded operations.
    NoShield,
    /// A sleep counts from the last record.
    SleepsFromRecord,
    /// An effect's tries start over after a takeover.
    ForgetsTries,
    /// An effect's idempotency key follows from its position.
    KeysByPosition,
    /// A call of a function that no worker serves gets its caller's version.
    CallersVersion,
    /// The store keeps a result without the hash of its input.
    ForgetsInput,
    /// A call that only waits is blamed for the restarts of its workers.
    BlamesSleepers,
    /// A worker stops without waiting for its effects.
    DrainsAtOnce,
    /// A replay appends to another color under a new condition.
    ForgetsLane,
    /// A limit admits calls in the order in which a worker meets them.
    QueuesByArrival,
    /// A worker that starts after a trim does not know the recent passes of rate limits.
    ForgetsPasses,
    /// A replay looks the recipient of a signal up again.
    ForgetsRecipient,
    /// A later signal replaces an earlier one of its name.
    LastSignalWins,
    /// A consumer's failed call ends without a dead letter.
    DropsDeadLetters,
    /// A consumer of a topic resumes without the positions in its checkpoint.
    ForgetsCheckpoint,
    /// A record in the journal of a parked call does not load it.
    StaysParked,
    /// A call is parked without the end of its sleep.
    ParksForever,
    /// A replay compares only the names of effects.
    ComparesNames,
    /// A cancellation stays observed when the branch that received it loses a race.
    LoserKeepsCancel,
    /// The end of a call interrupts the tries that are executing.
    CutsTries,
    /// A repeated record of a message is another message.
    RepeatsMessages,
    /// The answer with a message follows other records of its append, which may end its wait.
    MessageFollowsOthers,
    /// A sender loads its recipient's whole journal each time.
    LoadsForEachMessage,
    /// The end of a call discards the messages that were sent to its key.
    DropsLeftovers,
    /// A call takes its own messages before those that its predecessor has left.
    OvertakesHeld,
    /// A message counts as accepted although its record follows the call's end.
    AcceptsAfterEnd,
    /// A receipt confirms a message that its call has dropped.
    ConfirmsDropped,
    /// A wait that is dropped with its answer unread keeps its message.
    KeepsAbandoned,
    /// A loop gets the value of a signal again and again.
    RepeatsSignals,
    /// A crash in a replay makes a dead letter.
    ReplayCrashFails,
}
