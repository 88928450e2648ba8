//! The labels of colors.

use std::collections::BTreeMap;

use flexlog_protocol::Color;
use flexlog_protocol::api::{Answer, ColorInfo, Failure, Placement, Request};
use flexlog_protocol::labels::{self, LabelReply, LabelRequest, Labels};

use crate::core::To;
use crate::error::{CallError, ColorError};
use crate::log::Log;
use crate::shell::{Client, Handle};

/// The outcome of [`Log::replace_labels`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum LabelOutcome {
    /// The labels were as expected, and are replaced.
    Replaced,
    /// Nothing was changed, because the color has these labels instead.
    Conflict(Labels),
}

/// Sends a request about the color `name`.
async fn ask(handle: &Handle, name: &str, request: LabelRequest) -> Result<LabelReply, ColorError> {
    match handle.call(handle.deadline(), To::Home, |id| Request::Labels { id, request: Box::new(request) }).await {
        Ok(Answer::Labels { reply, .. }) => Ok(reply),
        other => Err(ColorError::new(CallError::of(other), handle.address(), name.to_owned())),
    }
}

fn failed(handle: &Handle, name: &str, why: Failure) -> ColorError {
    ColorError::Failed { color: name.to_owned(), address: handle.address(), why }
}

async fn replace(
    handle: &Handle,
    name: &str,
    color: Color,
    expected: &Labels,
    labels: &Labels,
) -> Result<LabelOutcome, ColorError> {
    labels::check(expected).and_then(|()| labels::check(labels)).map_err(|why| failed(handle, name, why))?;
    let change = uuid::Uuid::new_v4().as_u64_pair().1;
    let request = LabelRequest::Replace { color, change, expected: expected.clone(), labels: labels.clone() };
    let mut reply = ask(handle, name, request).await?;
    let (_, current) = reply.colors.pop().ok_or_else(|| failed(handle, name, Failure::deleted(color)))?;
    Ok(if reply.is_replaced { LabelOutcome::Replaced } else { LabelOutcome::Conflict(current) })
}

impl Log {
    /// The color's labels.
    ///
    /// # Errors
    /// [`ColorError`].
    pub async fn labels(&self) -> Result<Labels, ColorError> {
        let mut reply = ask(self.handle(), self.name(), LabelRequest::Get(self.color())).await?;
        let (_, labels) =
            reply.colors.pop().ok_or_else(|| failed(self.handle(), self.name(), Failure::deleted(self.color())))?;
        Ok(labels)
    }

    /// Replaces the color's labels if they equal `expected`: a compare-and-set. It needs the role `admin`.
    ///
    /// A request that the client has to resend is applied once. It reports a conflict if another change followed it.
    ///
    /// # Errors
    /// [`ColorError`]; `Unsupported` above 32 labels or 1 KiB. After
    /// [`ColorError::NoAnswer`] the outcome is unknown.
    pub async fn replace_labels(&self, expected: &Labels, labels: &Labels) -> Result<LabelOutcome, ColorError> {
        replace(self.handle(), self.name(), self.color(), expected, labels).await
    }

    /// Applies `change` to the color's labels, and repeats that after a conflict. Returns the resulting labels.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// log.update_labels(|labels| _ = labels.insert("team".into(), "billing".into())).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Log::replace_labels`].
    pub async fn update_labels(&self, mut change: impl FnMut(&mut Labels)) -> Result<Labels, ColorError> {
        let mut current = self.labels().await?;
        loop {
            let mut labels = current.clone();
            change(&mut labels);
            if labels == current {
                return Ok(labels);
            }
            match self.replace_labels(&current, &labels).await? {
                LabelOutcome::Replaced => return Ok(labels),
                LabelOutcome::Conflict(found) => current = found,
            }
        }
    }
}

impl Client {
    /// The labels of all colors that have any, by the ids that [`Client::colors`] returns.
    ///
    /// # Errors
    /// [`ColorError`], without a name.
    pub async fn labels(&self) -> Result<BTreeMap<Color, Labels>, ColorError> {
        self.labels_between(None, None).await
    }

    /// The labels of at least the colors whose names are above `after`, up to and including `last`.
    async fn labels_between(
        &self,
        mut after: Option<String>,
        last: Option<&str>,
    ) -> Result<BTreeMap<Color, Labels>, ColorError> {
        let mut all = BTreeMap::new();
        loop {
            let page = ask(&self.handle, "", LabelRequest::List { after }).await?;
            all.extend(page.colors);
            after = page.next.filter(|next| last.is_none_or(|last| next.as_str() < last));
            if after.is_none() {
                return Ok(all);
            }
        }
    }

    /// The labels of a `page` of colors, which the caller has listed after the name `after`.
    #[doc(hidden)]
    pub async fn labels_of_page(
        &self,
        after: Option<String>,
        page: &[ColorInfo],
    ) -> Result<BTreeMap<Color, Labels>, ColorError> {
        let Some(last) = page.last() else { return Ok(BTreeMap::new()) };
        self.labels_between(after, Some(&last.name)).await
    }

    /// The labels of a color that the caller has looked up, or of the one that it has moved to.
    #[doc(hidden)]
    pub async fn labels_of(&self, name: &str, color: Color) -> Result<Labels, ColorError> {
        Log::new(self.handle.clone(), color, name.to_owned(), Vec::new()).labels().await
    }

    /// Creates a color with its labels, unless the name is taken.
    pub(crate) async fn create_with_labels(
        &self,
        name: &str,
        placement: Placement,
        labels: Labels,
    ) -> Result<(), ColorError> {
        let request = LabelRequest::Create { name: name.to_owned(), placement, labels };
        ask(&self.handle, name, request).await.map(drop)
    }
}
