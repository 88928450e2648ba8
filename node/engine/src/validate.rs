//! Checks the engine's own bookkeeping. Debug builds run this after each [`Engine::idle`].

use crate::position::PositionCores;
use crate::{Engine, StoreAt};

impl<S> Engine<S> {
    /// Takes constant time for each member. The error is the rule that is broken.
    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        if !self.member_out.is_empty() {
            return Err("all outputs of the cores are routed");
        }
        self.cores.as_ref().map_or(Ok(()), PositionCores::validate)?;
        for (index, member) in self.members.iter().enumerate() {
            if member.covered > member.written {
                return Err("a fence covers only submitted writes");
            }
            if member.replica.urgent_writes() > member.written {
                return Err("each write of a replica is counted");
            }
            if self.router.work.iter().filter(|(store, _)| *store == StoreAt(index)).count()
                > usize::from(member.working)
            {
                return Err("a store has one job at most, and waits for it");
            }
        }
        self.intake.admission.validate()
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::media::Recovered;
    use flexlog_protocol::{ReplicaId, ShardId};
    use flexlog_replica::{Output, Replica};

    use super::*;
    use crate::Member;

    fn broken_rule(plant: fn(&mut Engine<()>)) -> &'static str {
        let id = ReplicaId(1);
        let (replica, _) = Replica::restore(id, ShardId(1), Recovered::default()).unwrap();
        let mut engine = Engine::new(vec![Member::new(id, replica, (), String::new(), 1)], None);
        plant(&mut engine);
        engine.validate().err().unwrap_or_default()
    }

    #[test]
    fn wrong_bookkeeping_is_caught() {
        assert_eq!(broken_rule(|_| {}), "");
        assert!(broken_rule(|engine| engine.member_out.push(Output::DropStaged(Vec::new()))).contains("routed"));
        assert!(broken_rule(|engine| engine.members[0].covered += 1).contains("fence"));
        assert!(broken_rule(|engine| engine.router.work.push((StoreAt(0), Box::new(|| {})))).contains("job"));
    }
}
