//! A consistent cut over colors. If it has an append, it has every append that was acknowledged before that one was
//! sent. It has all parts of an atomic append or none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flexlog_client::ColorInfo;
use flexlog_protocol::transfer::{ColorImage, Phase, Scope};
use flexlog_protocol::{Color, ShardId};
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};

use crate::cluster::shards_of;
use crate::control::Control;
use crate::snapshot::Snapshot;
use crate::{Cluster, Error};

/// The limit on attempts, each of which may pause appends.
const TRIES: usize = 5;
const PROBE_PAUSE: Duration = Duration::from_millis(250);

/// The state of some colors at one moment.
#[derive(Debug)]
pub struct Cut {
    /// The source of the records, which must be filtered by [`CutColor::image`].
    pub snapshot: Snapshot,
    /// Sorted by name.
    pub colors: Vec<CutColor>,
}

/// A color in a cut.
#[derive(Clone, Debug)]
pub struct CutColor {
    /// Its name, placement and retention.
    pub info: ColorInfo,
    /// Its state. Undecided atomic appends are listed as holes, though a later cut may have them.
    pub image: ColorImage,
}

/// What a cut lacks.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    /// The unavailable shards.
    pub shards: BTreeSet<ShardId>,
    /// The colors on those shards, and the colors with an atomic append whose decision is there.
    pub colors: BTreeSet<String>,
}

/// Why an attempt must be repeated.
enum Retry {
    Failed(Error),
    /// These shards must be included, because they decide atomic appends to the colors.
    WithShards(BTreeSet<ShardId>),
}

impl Cut {
    /// Takes a cut over the colors with these names, or over all. A name that no color has is left out.
    ///
    /// # Errors
    /// Those of the requests; [`Error::NoCut`].
    pub async fn take(cluster: &Cluster, names: Option<&[String]>) -> Result<Self, Error> {
        Ok(Self::take_available(cluster, names, None).await?.0)
    }

    /// Like [`Cut::take`]. With `wait`, it leaves out the shards that stay unavailable for that long.
    pub(crate) async fn take_available(
        cluster: &Cluster,
        names: Option<&[String]>,
        wait: Option<Duration>,
    ) -> Result<(Self, Gaps), Error> {
        cluster.control::<()>(&Control::Prepare).await?;
        let (mut deciders, mut tries) = (BTreeSet::new(), 1..);
        loop {
            let error = match Self::try_take(cluster, names, &deciders, wait).await {
                Ok(cut) => return Ok(cut),
                Err(Retry::WithShards(shards)) => {
                    deciders.extend(shards);
                    continue;
                }
                Err(Retry::Failed(Error::Refused(shard))) => Error::NoCut(shard),
                Err(Retry::Failed(error)) => error,
            };
            if !error.is_transient() || tries.next() >= Some(TRIES) {
                return Err(error);
            }
        }
    }

    async fn try_take(
        cluster: &Cluster,
        names: Option<&[String]>,
        more: &BTreeSet<ShardId>,
        wait: Option<Duration>,
    ) -> Result<(Self, Gaps), Retry> {
        // Colors can be created, moved or deleted at any time, so only the images show a name's id at the cut.
        let before = list(cluster, names).await?;
        let all = cluster.client().find_shards().await.map_err(Error::from)?;
        let served = cluster.control::<crate::operation::Survey>(&Control::Survey).await?.shards;
        let mut shards: BTreeSet<ShardId> = before.iter().flat_map(shards_of).collect();
        shards.extend(more.iter().copied().chain(served.iter().filter(|_| names.is_none()).map(|(shard, _)| *shard)));
        let mut gaps = Gaps::default();
        if let Some(wait) = wait {
            let answers = try_join_all(shards.iter().map(|shard| is_available(cluster, *shard, wait))).await?;
            gaps.shards = shards.iter().zip(answers).filter(|(_, is_up)| !is_up).map(|(shard, _)| *shard).collect();
            shards.retain(|shard| !gaps.shards.contains(shard));
        }
        let snapshot = Snapshot::take(cluster, &Vec::from_iter(shards.iter().copied()), Scope::All, true).await?;
        // Listing a million colors can take a minute.
        let after = snapshot.keep_during(list(cluster, names)).await?;

        let changed = |name: &str| Error::Late(format!("'{name}' was moved or created during the cut: try again"));
        let known: BTreeSet<Color> = before.iter().chain(&after).map(|info| info.color).collect();
        let mut by_name: BTreeMap<String, Vec<ColorInfo>> = BTreeMap::new();
        before.into_iter().chain(after).for_each(|info| by_name.entry(info.name.clone()).or_default().push(info));
        let (mut colors, mut deciders) = (Vec::new(), BTreeSet::new());
        for (name, infos) in by_name {
            if infos.last().is_some_and(|info| shards_of(info).iter().any(|shard| gaps.shards.contains(shard))) {
                gaps.colors.insert(name);
                continue;
            }
            let image_of = |info: &ColorInfo| snapshot.color(info.color);
            // In a tie the last one wins, which is the newer.
            let rank = |image: &Option<ColorImage>| match image.as_ref().map(|image| image.phase) {
                Some(Phase::Open) => 4,
                Some(Phase::Closing | Phase::Closed) => 3,
                Some(Phase::Importing | Phase::Dropped) => 2,
                None => 1,
            };
            let lacks_shard = infos.iter().flat_map(shards_of).any(|shard| !shards.contains(&shard));
            let best = infos.into_iter().map(|info| (image_of(&info), info)).max_by_key(|(image, _)| rank(image));
            let is_seen = |info: &ColorInfo| shards_of(info).iter().all(|shard| shards.contains(shard));
            let best =
                best.filter(|(image, info)| rank(image) == 4 && is_seen(info) || rank(image) != 2 && !lacks_shard);
            let Some((image, info)) = best else {
                return Err(changed(&name).into());
            };
            let mut image = image.unwrap_or_else(|| ColorImage { color: info.color, ..ColorImage::default() });
            for (numbers, decision) in std::mem::take(&mut image.undecided) {
                match snapshot.is_commit(decision) {
                    Some(true) => {}
                    None if gaps.shards.contains(&decision.shard) => {
                        gaps.colors.insert(name.clone());
                        image.holes.push(numbers);
                    }
                    None if all.contains(&decision.shard) => _ = deciders.insert(decision.shard),
                    // A shard is removed only once its commits are noted everywhere.
                    Some(false) | None => image.holes.push(numbers),
                }
            }
            image.holes.sort_unstable();
            colors.push(CutColor { info, image });
        }
        if !deciders.is_empty() {
            return Err(Retry::WithShards(deciders));
        }
        // Detect a color that was both created and moved between the two listings.
        let images = snapshot.images().flat_map(|(_, image)| &image.colors).filter(|_| names.is_none());
        let has_records = |image: &&ColorImage| image.phase != Phase::Importing && image.end.below() > image.trim;
        for image in images.filter(has_records).filter(|image| !known.contains(&image.color)) {
            if let Some(info) = cluster.locate(image.color).await?.filter(|info| info.color != image.color)
                && colors.iter().any(|color| color.info.color == info.color && snapshot.parts(info.color).count() == 0)
            {
                return Err(changed(&info.name).into());
            }
        }
        Ok((Self { snapshot, colors }, gaps))
    }
}

impl From<Error> for Retry {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Whether a shard commits a command within `wait`. The probe is an empty snapshot, which pauses no appends.
async fn is_available(cluster: &Cluster, shard: ShardId, wait: Duration) -> Result<bool, Error> {
    let probe = async {
        loop {
            match Snapshot::take(cluster, &[shard], Scope::Color(Color(u64::MAX)), false).await {
                Err(error) if error.is_transient() => sleep(PROBE_PAUSE).await,
                taken => return taken.map(|_| true),
            }
        }
    };
    timeout(wait, probe).await.unwrap_or(Ok(false))
}

async fn list(cluster: &Cluster, names: Option<&[String]>) -> Result<Vec<ColorInfo>, Error> {
    let Some(names) = names else { return Ok(cluster.client().colors().await?) };
    let mut found = Vec::new();
    for name in names {
        match cluster.client().color_info(name).await {
            Err(error) if error.is_no_such_color() => {}
            info => found.push(info?),
        }
    }
    Ok(found)
}
