//! Bugs planted to test the model of the core, which must find each of them.

/// The first two are planted in the answers that the core gets. The others have a switch beside their rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// One member's answer counts as that of all members.
    OneAnswerIsEnough,
    /// An append is reported as committed although its condition failed.
    ConditionsAlwaysHold,
    /// A refusal is final although a copy sent over a lost connection may still arrive.
    OldRefusalsCount,
    /// A new session does not wait for the open appends of the expired one.
    NextSessionDoesNotWait,
}
