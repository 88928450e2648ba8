//! etcd's messages, generated from `proto/etcd/rpc.proto`, with constructors and accessors.

include!("etcdserverpb.rs");

impl Compare {
    /// The mod_revision of an absent key is 0.
    pub(super) fn mod_revision(key: Vec<u8>, revision: i64) -> Self {
        let wanted = Some(compare::Wanted::ModRevision(revision));
        Self { target: compare::Target::Mod.into(), key: key.into(), wanted }
    }

    pub(super) fn value(key: Vec<u8>, value: String) -> Self {
        let wanted = Some(compare::Wanted::Value(value.into()));
        Self { target: compare::Target::Value.into(), key: key.into(), wanted }
    }
}

impl RequestOp {
    pub(super) fn get(key: Vec<u8>) -> Self {
        Self::range(RangeRequest { key: key.into(), ..RangeRequest::default() })
    }

    pub(super) fn range(range: RangeRequest) -> Self {
        Self { request: Some(request_op::Request::Range(range)) }
    }

    pub(super) fn put(key: Vec<u8>, value: impl Into<bytes::Bytes>) -> Self {
        Self { request: Some(request_op::Request::Put(PutRequest { key: key.into(), value: value.into() })) }
    }

    pub(super) fn delete(key: Vec<u8>) -> Self {
        Self { request: Some(request_op::Request::DeleteRange(DeleteRangeRequest { key: key.into() })) }
    }
}

impl ResponseOp {
    /// The key-value pairs that the operation read.
    pub(super) fn kvs(&self) -> &[KeyValue] {
        self.range.as_ref().map_or(&[], |found| &found.kvs)
    }
}

impl TxnRequest {
    pub(super) fn always(success: Vec<RequestOp>) -> Self {
        Self { success, ..Self::default() }
    }
}
