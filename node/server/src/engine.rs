//! [`flexlog_engine`] instantiated with the server's store type.

pub use flexlog_engine::{Event, ReadDone, SlowRead, StoreAt};
use flexlog_storage_pm::ReplicaStore;
use flexlog_storage_pm::device::AnyDevice;

/// The cores of one process.
pub type Engine = flexlog_engine::Engine<ReplicaStore<AnyDevice>>;

/// A member and its store.
pub type Member = flexlog_engine::Member<ReplicaStore<AnyDevice>>;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Request};
    use flexlog_protocol::{Append, Color, Record, ReplicaId, SessionId, ShardId, Token};
    use flexlog_replica::ConnId;

    use super::Engine;

    #[test]
    fn an_append_for_an_unknown_member_is_refused_as_not_ready() {
        let shard = ShardId(1);
        let session = SessionId::default();
        let token = Token { shard, session, seq: 1 };
        let record = Record::new("x").unwrap();
        let appends = vec![Arc::new(Append::new(token, Color(2), None, vec![record]).unwrap())];
        let members = vec![ReplicaId(4)];
        let mut engine = Engine::new(Vec::new(), None);
        engine
            .request(ConnId(7), Request::Append(Arc::new(AppendRequest { shard, session, low: 1, members, appends })));
        let answers: Vec<_> = engine.take_answers().collect();
        let refused = Answer::AppendRefused { token, member: ReplicaId(4), why: AppendRefusal::NotReady };
        assert_eq!(answers, [(ConnId(7), vec![refused])]);
    }
}
