//! Client calls for backups, restores and moves. They are internal to the `flexlog` command and the nodes, and may
//! change.

use std::ops::Range;

use bytes::Bytes;
use flexlog_protocol::api::{Answer, ColorInfo, Request, ShardInfo};
use flexlog_protocol::transfer::{Ask, Placement, ShardRequest};
use flexlog_protocol::{Color, Note, Record, ReplicaId, SeqNum, ShardId};

use crate::core::To;
use crate::error::{AppendError, CallError, StatusError};
use crate::log::{Log, Pending};
use crate::shell::Client;

#[doc(hidden)]
impl Client {
    fn failed(&self, outcome: Result<Answer, CallError>) -> StatusError {
        StatusError::new(CallError::of(outcome), self.address())
    }

    /// Resolves a color id, following any moves.
    pub async fn locate(&self, color: Color) -> Result<ColorInfo, StatusError> {
        match self.handle.call(self.handle.deadline(), To::Home, |id| Request::Locate { id, color }).await {
            Ok(Answer::Color { info, .. }) => Ok(info),
            other => Err(self.failed(other)),
        }
    }

    /// Sends an [`Request::Operation`], and returns the node's reply.
    pub async fn operate(&self, operation: Bytes) -> Result<Bytes, StatusError> {
        match self.handle.call(self.handle.deadline(), To::Home, |id| Request::Operation { id, json: operation }).await
        {
            Ok(Answer::Aux { value: Some(reply), .. }) => Ok(reply),
            other => Err(self.failed(other)),
        }
    }

    /// Learns the addresses of all shards, including those that no lookup has named, and returns their ids.
    pub async fn find_shards(&self) -> Result<Vec<ShardId>, StatusError> {
        let places = self.status().await?.tree.shards;
        let infos = places.iter().map(|place| {
            let newest =
                |member: &ReplicaId| place.replicas.iter().max_by_key(|it| (it.replica == *member, it.replica));
            let addresses = place.view.members.iter().filter_map(newest).map(|it| it.address.clone()).collect();
            ShardInfo { shard: place.shard, view: place.view.clone(), addresses }
        });
        self.handle.learn_shards(infos.collect());
        Ok(places.iter().map(|place| place.shard).collect())
    }

    /// Sends a request to a member of a shard whose addresses are known. It is in flight before the future is awaited.
    pub fn ask_shard(&self, shard: ShardId, ask: Ask) -> impl Future<Output = Result<Answer, StatusError>> {
        let request = move |id| Request::Shard { id, request: Box::new(ShardRequest { shard, ask }) };
        let answer = self.handle.call(self.handle.deadline(), To::Shard(shard), request);
        async { answer.await.map_err(|error| self.failed(Err(error))) }
    }

    /// Reads the first record from `from` on at any member of a shard, and discards it.
    pub async fn probe_record(&self, shard: ShardId, color: Color, from: SeqNum) -> Result<(), StatusError> {
        let request = |id| Request::ReadNext { id, color, tag: None, from, wait_micros: 0 };
        let answer = self.handle.call(self.handle.deadline(), To::Shard(shard), request).await;
        answer.map(drop).map_err(|error| self.failed(Err(error)))
    }

    /// Records a note at a shard whose addresses are known. For a decision, returns whether the outcome is a commit.
    pub async fn note(&self, shard: ShardId, note: Note) -> Result<bool, StatusError> {
        self.handle.note(self.handle.deadline(), shard, note).await.map_err(|error| self.failed(Err(error)))
    }

    /// Submits records to a color that is being imported, exactly as they are.
    pub async fn import(
        &self,
        info: &ColorInfo,
        shard: ShardId,
        placement: Placement,
        records: Vec<Record>,
    ) -> Result<Pending, AppendError> {
        let log = Log::new(self.handle.clone(), info.color, info.name.clone(), vec![shard]);
        log.submit_with(records, Some(placement.to_guard()), self.handle.append_deadline()).await
    }

    /// Removes records that a shard has imported.
    pub async fn remove_imported(
        &self,
        shard: ShardId,
        color: Color,
        ranges: Vec<Range<SeqNum>>,
    ) -> Result<(), StatusError> {
        match self
            .handle
            .call(self.handle.deadline(), To::Shard(shard), move |id| Request::Remove { id, color, ranges })
            .await
        {
            Ok(Answer::Noted { .. }) => Ok(()),
            other => Err(self.failed(other)),
        }
    }
}
