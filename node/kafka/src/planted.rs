//! Bugs planted in transactions. Their seeded test must find each of them.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// T1: a batch's transaction is not checked again after its producer's tag is read.
    ChecksOnlyAtArrival,
    /// T2: a partition without records of the transaction gets no marker.
    NoMarkerWithoutRecords,
    /// T3: an abort releases its hold before it removes the records.
    ReleasesBeforeRemoval,
    /// T4: a commit releases whichever hold it finds.
    ReleasesUnchecked,
    /// T5: a late `EndTxn` ends the next transaction.
    EndsAnyTransaction,
    /// A marker makes the partition forget the producer's sequence number.
    MarkerLacksSequence,
    /// A producer can continue after its transaction has timed out.
    TimeoutKeepsEpoch,
    /// A request is executed although the process was frozen since its arrival.
    IgnoresFreezes,
    /// A request overwrites what has changed since its connection's last answer.
    OverwritesNewer,
}
