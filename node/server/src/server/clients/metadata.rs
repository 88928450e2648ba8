//! Answers the requests that the metadata decides. A [`Viewer`] filters each reply while rights are on.

use std::rc::Rc;
use std::slice;

use bytes::Bytes;
use flexlog_admin::control::Control;
use flexlog_protocol::Labels;
use flexlog_protocol::api::{
    Answer, ColorInfo, Failure, NewColor, Placement, Request, RequestId, Retention, RetentionChange,
};
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::{self, LabelReply, LabelRequest};
use flexlog_protocol::topic::Definition;
use flexlog_tree_config::ColorRecord;

use super::access::Viewer;
use super::control::ControlHandler;
use super::fence::Fence;
use crate::server::colors::catalog::Catalog;
use crate::server::colors::creation::Creator;
use crate::server::colors::deletion::Deleter;
use crate::server::colors::labels::{answer_labels, check_change};
use crate::server::colors::operations::reply;
use crate::server::colors::settings::SettingsKeeper;
use crate::server::reports::status::StatusReporter;

/// The requests that [`MetadataHandler::answer`] takes.
macro_rules! metadata_request {
    ($id:ident) => {
        Request::Lookup { $id, .. }
            | Request::CreateColor { $id, .. }
            | Request::Colors { $id, .. }
            | Request::Status { $id }
            | Request::Locate { $id, .. }
            | Request::DeleteColor { $id, .. }
            | Request::Labels { $id, .. }
    };
}
pub(crate) use metadata_request;

pub(crate) struct MetadataHandler {
    control: ControlHandler,
    catalog: Rc<Catalog>,
    creator: Rc<Creator>,
    deleter: Rc<Deleter>,
    settings: Rc<SettingsKeeper>,
    reporter: Rc<StatusReporter>,
}

impl MetadataHandler {
    pub(crate) fn new(
        control: ControlHandler,
        catalog: &Rc<Catalog>,
        creator: &Rc<Creator>,
        deleter: &Rc<Deleter>,
        settings: &Rc<SettingsKeeper>,
        reporter: &Rc<StatusReporter>,
    ) -> Self {
        Self {
            control,
            catalog: Rc::clone(catalog),
            creator: Rc::clone(creator),
            deleter: Rc::clone(deleter),
            settings: Rc::clone(settings),
            reporter: Rc::clone(reporter),
        }
    }

    /// Answers an authorized request.
    pub(crate) async fn answer(
        &self,
        fence: &Fence,
        request: Request,
        viewer: Option<&Viewer>,
    ) -> Result<Answer, Failure> {
        Ok(match request {
            Request::Lookup { id, name, create, retention } => {
                let mut found = self.lookup(fence, &name, create, retention).await;
                if let Some(viewer) = viewer {
                    found = viewer.filter_lookup(found);
                }
                Answer::Color { id, info: found?.0 }
            }
            Request::CreateColor { id, color } => self.create_color(fence, id, *color).await?,
            Request::Colors { id, after } => Answer::Colors { id, colors: self.page(after, viewer).await? },
            Request::Status { id } => {
                let mut status = Box::new(self.reporter.status().await);
                if let Some(viewer) = viewer {
                    viewer.filter_status(&mut status);
                }
                Answer::Status { id, status }
            }
            Request::Locate { id, color } => Answer::Color { id, info: self.control.transfers.locate(color).await? },
            Request::DeleteColor { id, color } => {
                self.deleter.delete_color(color).await?;
                Answer::Noted { id, commit: true }
            }
            Request::Labels { id, request } => {
                let is_visible = |record: &ColorRecord| viewer.is_none_or(|viewer| viewer.sees_record(record));
                Answer::Labels { id, reply: self.answer_labels(fence, *request, is_visible).await? }
            }
            _ => return Err(Failure::Unsupported("this request in the metadata".to_owned())),
        })
    }

    /// Executes an authorized operation.
    pub(crate) async fn operate(
        &self,
        fence: &Fence,
        control: Control,
        viewer: Option<&Viewer>,
    ) -> Result<Bytes, Failure> {
        let (Control::List, Some(viewer)) = (&control, viewer) else {
            return Box::pin(self.control.execute(fence, control)).await;
        };
        let mut list = self.control.node()?.list().await;
        viewer.filter_nodes(&mut list);
        reply(list)
    }

    /// A color, and whether this request has created it.
    async fn lookup(
        &self,
        fence: &Fence,
        name: &str,
        create: Option<Placement>,
        retention: RetentionChange,
    ) -> Result<(ColorInfo, bool), Failure> {
        let definition = Definition { labels: Labels::new(), retention: retention.apply(Retention::default()) };
        let (mut record, is_new) = self.creator.find_or_create(fence, name, create, definition, None).await?;
        if is_new {
            self.settings.on_records(slice::from_ref(&record));
        } else if !retention.is_nothing() {
            record = self.settings.set_retention(fence, record.color, retention).await?;
            if record.unfinished().is_some() {
                self.control.topics.finish(record.color).await?;
            }
        }
        Ok((self.catalog.info(record), is_new))
    }

    /// An empty page ends the list, so pages without a visible color are skipped.
    async fn page(&self, mut after: Option<String>, viewer: Option<&Viewer>) -> Result<Vec<ColorInfo>, Failure> {
        loop {
            let colors = self.catalog.page(after.as_deref()).await?;
            let (Some(viewer), Some(last)) = (viewer, colors.last()) else { return Ok(colors) };
            after = Some(last.name.clone());
            let visible = viewer.filter_colors(colors).await?;
            if !visible.is_empty() {
                return Ok(visible);
            }
            // Metadata in this process answers without yielding.
            tokio::task::yield_now().await;
        }
    }

    async fn create_color(&self, fence: &Fence, id: RequestId, color: NewColor) -> Result<Answer, Failure> {
        let NewColor { name, placement, retention, labels, creator } = color;
        labels::check(&labels)?;
        check_change(&Labels::new(), &labels)?;
        let definition = Definition { labels, retention };
        let (record, _) = self.creator.find_or_create(fence, &name, Some(placement), definition, Some(creator)).await?;
        if record.creator() != Some(creator) {
            return Ok(Answer::Color { id, info: self.catalog.info(record) });
        }
        self.settings.on_records(slice::from_ref(&record));
        Ok(Answer::Created { id, info: self.catalog.info(record) })
    }

    async fn answer_labels(
        &self,
        fence: &Fence,
        request: LabelRequest,
        is_visible: impl Fn(&ColorRecord) -> bool,
    ) -> Result<LabelReply, Failure> {
        let changes_policy = matches!(&request, LabelRequest::Replace { expected, labels, .. }
            if expected.get(POLICY_LABEL) != labels.get(POLICY_LABEL));
        let reply = answer_labels(&self.catalog, &self.creator, fence, request, is_visible).await?;
        // With several servers, each learns of a change from its metadata watch.
        self.settings.on_labels(&reply.colors);
        if changes_policy && let Some((color, _)) = reply.colors.first() {
            self.control.topics.finish(*color).await?;
        }
        Ok(reply)
    }
}
