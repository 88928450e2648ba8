//! A queue of colors in which tenants take turns.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use flexlog_protocol::Color;
use tokio::sync::Notify;

/// A color's tenant: the shortest prefix of its name on which a role is granted, or else the name up to any slash.
pub(super) fn tenant_of<'a>(name: &'a str, granted: &BTreeSet<&str>) -> &'a str {
    let mut prefixes = (1..=name.len()).filter_map(|end| name.get(..end));
    prefixes.find(|prefix| granted.contains(*prefix)).unwrap_or_else(|| name.split('/').next().unwrap_or(name))
}

#[derive(Default)]
struct Queues {
    /// The tenants that have colors, in the order of their turns.
    tenants: VecDeque<String>,
    colors: BTreeMap<String, VecDeque<Color>>,
    queued: BTreeSet<Color>,
}

/// It has each color at most once.
#[derive(Default)]
pub(super) struct Lane {
    queues: RefCell<Queues>,
    pushed: Notify,
}

impl Lane {
    pub(super) fn push(&self, tenant: String, color: Color) {
        let mut queues = self.queues.borrow_mut();
        if !queues.queued.insert(color) {
            return;
        }
        if !queues.colors.contains_key(&tenant) {
            queues.tenants.push_back(tenant.clone());
        }
        queues.colors.entry(tenant).or_default().push_back(color);
        self.pushed.notify_one();
    }

    /// Waits for the next color, and returns it with its tenant.
    pub(super) async fn pop(&self) -> (String, Color) {
        loop {
            if let Some(next) = self.try_pop() {
                return next;
            }
            self.pushed.notified().await;
        }
    }

    fn try_pop(&self) -> Option<(String, Color)> {
        let mut queues = self.queues.borrow_mut();
        let tenant = queues.tenants.pop_front()?;
        let colors = queues.colors.get_mut(&tenant)?;
        let color = colors.pop_front()?;
        if colors.is_empty() {
            queues.colors.remove(&tenant);
        } else {
            queues.tenants.push_back(tenant.clone());
        }
        queues.queued.remove(&color);
        Some((tenant, color))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_with_many_colors_delays_another_by_one_turn() {
        let granted = BTreeSet::from(["", "shop-", "shop-1"]);
        for (prefix, count) in [("shop-", 100), ("topic/", 1000)] {
            let lane = Lane::default();
            for color in (1..=count).chain(1..=count) {
                lane.push(tenant_of(&format!("{prefix}{color}"), &granted).to_owned(), Color(color));
            }
            lane.push(tenant_of("übrig", &granted).to_owned(), Color(0));
            let order: Vec<Color> = std::iter::from_fn(|| lane.try_pop()).map(|(_, color)| color).collect();
            assert_eq!((order[1], order.len() as u64), (Color(0), count + 1));
        }
    }
}
