//! Creates colors with their settings.

use std::num::NonZeroU32;

use flexlog_protocol::api::{Answer, ColorInfo, Failure, NewColor, Placement, Request, Retention};
use flexlog_protocol::labels;

use crate::error::{CallError, ColorError};
use crate::shell::{Client, ColorSpec};

/// The outcome of [`Client::create_color`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Creation {
    /// This call has created the color, with all its settings.
    Created(ColorInfo),
    /// Another has created the color, whose settings may differ. Nothing was changed.
    Exists(ColorInfo),
}

impl ColorSpec {
    fn placement(&self) -> Placement {
        Placement { owner: self.owner.clone(), width: self.width.map_or(0, NonZeroU32::get) }
    }
}

impl Client {
    /// Creates a color with all settings of `spec` in one step, unless its name is taken. Of concurrent creators,
    /// exactly one gets [`Creation::Created`], even if the client has to resend its request.
    ///
    /// # Errors
    /// As [`Client::color`]. After [`ColorError::NoAnswer`] the color may have been created; retrying is safe.
    pub async fn create_color(&self, spec: ColorSpec) -> Result<Creation, ColorError> {
        let error = |error| ColorError::new(error, self.address(), spec.name.clone());
        labels::check(&spec.labels).map_err(|why| error(CallError::Failed(why)))?;
        let color = Box::new(NewColor {
            name: spec.name.clone(),
            placement: spec.placement(),
            retention: spec.retention.apply(Retention::default()),
            labels: spec.labels.clone(),
            creator: uuid::Uuid::new_v4().as_u64_pair().1,
        });
        let (info, is_new) = match self.ask(|id| Request::CreateColor { id, color }).await {
            Ok(Answer::Created { info, .. }) => (info, true),
            Ok(Answer::Color { info, .. }) => (info, false),
            Err(CallError::Failed(Failure::NoSuchColor(_))) => {
                return self.create_in_steps(&spec).await.map(Creation::Created);
            }
            other => return Err(error(CallError::of(other))),
        };
        self.handle.looked_up(&info).await.map_err(error)?;
        Ok(if is_new { Creation::Created(info) } else { Creation::Exists(info) })
    }

    /// Creates a color at a node of 0.1.3, which has just found the name free, and cannot tell creators apart.
    async fn create_in_steps(&self, spec: &ColorSpec) -> Result<ColorInfo, ColorError> {
        if !spec.labels.is_empty() {
            self.create_with_labels(&spec.name, spec.placement(), spec.labels.clone()).await?;
        }
        self.ask_color(&spec.name, Some(spec.placement()), spec.retention).await
    }

    /// Returns the metadata of a color, and creates it from `spec` if there is none. An existing color is never
    /// changed, and may have another owner, another width or other labels.
    ///
    /// ```no_run
    /// # async fn example(client: flexlog_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::num::NonZeroU32;
    ///
    /// use flexlog_client::ColorSpec;
    ///
    /// let info = client.ensure_color(ColorSpec::new("orders").width(NonZeroU32::new(2))).await?;
    /// println!("{} owns it, and it is on {} shards", info.owner, info.shards.len());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::create_color`]. `Unsupported` if `spec` sets or removes a bound, and the existing color has another.
    pub async fn ensure_color(&self, spec: ColorSpec) -> Result<ColorInfo, ColorError> {
        let retention = spec.retention;
        // Unlike a creation, a lookup of an existing color needs no right to append.
        if spec.labels.is_empty() && retention.is_nothing() {
            return self.ask_color(&spec.name, Some(spec.placement()), retention).await;
        }
        match self.create_color(spec).await? {
            Creation::Exists(info) if retention.apply(info.retention) != info.retention => {
                let why = "invalid retention: the color exists with another, which only `set_retention` changes";
                let why = Failure::Unsupported(why.to_owned());
                Err(ColorError::Failed { color: info.name, address: self.address(), why })
            }
            Creation::Created(info) | Creation::Exists(info) => Ok(info),
        }
    }
}
