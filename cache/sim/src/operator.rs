//! The operator, who follows the manual: removes sites only at an active site that will remain, never abandons the
//! last such site without a backup, and abandons a new site whose source is lost before the new site has begun.

use flexlog_cache_core::Secret;
use flexlog_cache_core::SiteId;
use flexlog_cache_core::site::{Beginning, Record};

use crate::DriverBug;
use crate::invariants::Check;
use crate::log::Log;
use crate::plan::ADDRESSES;
use crate::sites::Site;
use crate::world::{Event, World};

/// The total number of sites in a seed, including lost ones.
const MAX_SITES: usize = 7;

impl Site {
    pub(crate) fn has_begun(&self) -> bool {
        self.log.newest.as_ref().is_some_and(|mark| mark.group.has_begun(self.id))
    }

    fn is_active(&self) -> bool {
        !self.is_abandoned && self.has_begun()
    }
}

impl World {
    fn new_site(&mut self, place: usize, source: Option<usize>) -> usize {
        self.sites.push(Site {
            id: SiteId(self.rng.number()),
            cluster: self.rng.number().into(),
            place,
            log: Log::default(),
            outage: 0,
            ahead: 0,
            grants: Default::default(),
            source,
            is_abandoned: false,
            is_destroyed: false,
            is_restored: false,
        });
        self.sites.len() - 1
    }

    /// Several sites begin as if they had joined before anything was written.
    pub(crate) fn create_group(&mut self) {
        let key = Secret(self.rng.random());
        (0..self.plan.sites).for_each(|place| _ = self.new_site(place, None));
        for site in 0..self.plan.sites {
            let mut beginning = Beginning::of_group(self.sites[0].id, self.sites[site].cluster, "0".to_owned(), key);
            beginning.mark.site = self.sites[site].id;
            let group = &mut beginning.mark.group;
            self.sites.iter().enumerate().for_each(|(at, other)| group.add(other.id, at.to_string()));
            group.members.values_mut().for_each(|member| member.has_begun = self.plan.sites > 1);
            self.sites[site].log.begin(beginning);
            self.start_all(site);
        }
    }

    fn append_order(&mut self, site: usize, record: &Record) -> Check {
        self.append(site, record.encode().into())
    }

    pub(crate) fn add_site(&mut self, source: usize) -> Check {
        let is_free = |place: &usize| self.sites.iter().all(|site| site.place != *place || site.is_destroyed);
        let is_new = |place: &usize| self.sites.iter().all(|site| site.place != *place);
        let place = (0..ADDRESSES).find(is_new).or((0..ADDRESSES).find(is_free));
        let Some(place) = place.filter(|_| self.sites[source].is_active() && self.sites.len() < MAX_SITES) else {
            return Ok(());
        };
        let site = self.new_site(place, Some(source));
        self.count("sites added");
        self.create_member(site)
    }

    /// Asks the source to name a new site, until it has; then copies it.
    pub(crate) fn create_member(&mut self, site: usize) -> Check {
        let Site { id, cluster, source: Some(source), is_abandoned: false, .. } = self.sites[site] else {
            return Ok(());
        };
        let log = &self.sites[source].log;
        let Some(newest) = log.newest.as_ref().filter(|mark| mark.group.members.contains_key(&id)) else {
            self.within(3000, Event::CreateMember { site });
            return self.append_order(source, &Record::Add(id, site.to_string()));
        };
        let mut first =
            if self.is_planted(DriverBug::NewestState) { log.replayed()? } else { log.first_from(newest.start)?.1 };
        first.mark.vector = first.ledger.vector().clone();
        let mut beginning = Beginning::of_member(id, cluster, newest, (first.mark, first.ledger));
        self.injection.inject_into_first_mark(&mut beginning.mark);
        self.sites[site].log.begin(beginning);
        self.start_all(site);
        Ok(())
    }

    /// Abandons a site, unless it is the last active one. Returns whether the site is abandoned.
    fn abandon(&mut self, site: usize) -> bool {
        let has_other = self.sites.iter().enumerate().any(|(at, other)| at != site && other.is_active());
        if has_other && !self.sites[site].is_abandoned {
            self.sites[site].is_abandoned = true;
            self.losses.count += 1;
            for orphan in 0..self.sites.len() {
                if self.sites[orphan].source == Some(site) && !self.sites[orphan].has_begun() && self.abandon(orphan) {
                    self.destroy(orphan);
                }
            }
        }
        self.sites[site].is_abandoned
    }

    fn destroy(&mut self, site: usize) {
        self.sites[site].is_abandoned = true;
        self.sites[site].is_destroyed = true;
        let running: Vec<usize> = self.running(site).map(|(process, _)| process).collect();
        running.into_iter().for_each(|process| self.kill(process, None));
    }

    pub(crate) fn lose_site(&mut self, site: usize) -> Check {
        if self.is_planted(DriverBug::OldId) {
            return self.begin_under_old_id(site);
        }
        if !self.sites[site].is_destroyed && !self.sites[site].is_restored && self.abandon(site) {
            self.destroy(site);
            self.count("sites destroyed");
        }
        Ok(())
    }

    fn begin_under_old_id(&mut self, site: usize) -> Check {
        let Some(mut mark) = self.sites[site].log.newest.clone() else { return Ok(()) };
        (mark.vector, mark.stable, mark.read) = Default::default();
        let running: Vec<usize> = self.running(site).map(|(process, _)| process).collect();
        running.into_iter().for_each(|process| self.kill(process, Some(1)));
        self.sites[site].log.begin(Beginning { mark: *mark, ledger: Default::default() });
        Ok(())
    }

    pub(crate) fn remove_site(&mut self, site: usize, at: usize) -> Check {
        if site == at || !self.sites[at].is_active() || !self.abandon(site) {
            return Ok(());
        }
        self.count("removals");
        self.append_order(at, &Record::Remove(self.sites[site].id))
    }

    /// Removes abandoned sites at one site, and stops removed sites that have no peer to learn of their removal from.
    pub(crate) fn clean_up(&mut self) -> Check {
        let Some(at) = self.sites.iter().position(Site::is_active) else { return Ok(()) };
        for site in 0..self.sites.len() {
            let Site { id, is_abandoned: true, log, is_restored: false, .. } = &self.sites[site] else { continue };
            let knows =
                |other: &Site| log.newest.as_ref().is_some_and(|mark| mark.group.members.contains_key(&other.id));
            let (id, can_learn) = (*id, self.sites.iter().any(|other| other.is_active() && knows(other)));
            if !can_learn {
                self.destroy(site);
            }
            if self.sites[at].log.newest.as_ref().is_some_and(|mark| !mark.group.removed.contains(&id)) {
                self.append_order(at, &Record::Remove(id))?;
            }
        }
        Ok(())
    }

    pub(crate) fn back_up(&mut self, site: usize) {
        if self.sites[site].is_active() {
            self.backup = Some((site, self.sites[site].log.clone()));
        }
    }

    /// The backup comes up in a new cluster, under its old id. Its processes must notice that.
    pub(crate) fn restore(&mut self) {
        let Some((of, log)) = self.backup.take() else { return };
        (0..self.sites.len()).for_each(|site| self.destroy(site));
        self.losses.count += 2;
        let (id, site) = (self.sites[of].id, self.new_site(self.sites[of].place, None));
        let restored = &mut self.sites[site];
        restored.id = id;
        restored.log = log;
        restored.is_abandoned = true;
        restored.is_restored = true;
        self.start_all(site);
    }

    pub(crate) fn recover(&mut self, restored: usize) -> Check {
        self.destroy(restored);
        self.count("recoveries");
        let site = self.new_site(self.sites[restored].place, None);
        let Site { id, cluster, .. } = self.sites[site];
        let beginning = self.sites[restored].log.replayed()?.alone(id, cluster, site.to_string());
        self.sites[site].log.begin(beginning);
        self.start_all(site);
        Ok(())
    }
}
