//! `tpcw`: a book store with the shares of TPC-W's browsing mix. Pages and carts are transactions in the cache; checkout is a call, which
//! takes from a strict stock and sells nothing that is out.
//!
//! The hit ratio is the share of transactions without a miss. It follows from the model: 63 % of the pages read the customer or one
//! of 50 lists, which mostly stay in the cache; the others choose an item or a search by Zipf's law, and hit as the skew, the number
//! of items and the capacity allow. The paper does not say how its clients choose.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flexlog_cache::{Cache, Commit, SiteConfig, Stop, Txn, Value, json};
use flexlog_testkit::proxy::Proxy;

use super::CacheArgs;
use super::audit::{self, Tally};
use super::client::{self, Way, timed, verify};
use super::report::{Figures, Findings, Row, percent};
use super::rig::{Links, NEAR, Rig, patiently};
use crate::Outcome;
use crate::chance::{Chance, Zipf};

const SUBJECTS: usize = 24;
/// Of each item at first: so few that the most wanted ones sell out.
const STOCK: i64 = 20;
const STOCKED_AT_ONCE: usize = 2500;

enum Page {
    /// It reads these registers.
    Browse(Vec<String>),
    Item(usize),
    Cart(usize),
    Checkout(usize),
}

impl Page {
    /// By TPC-W's shares in thousandths. All of its ordering pages but "buy confirm" count as a write to the cart.
    fn choose(chance: &mut Chance, items: &Zipf, customer: usize) -> Self {
        let (item, subject) = (items.draw(chance), chance.below(SUBJECTS));
        match chance.below(1000) {
            0..290 => Self::Browse(vec![format!("customer/{customer}"), "promotions/0".to_owned()]),
            290..400 => Self::Browse(vec![format!("new/{subject}")]),
            400..510 => Self::Browse(vec![format!("best/{subject}")]),
            510..630 => Self::Browse(vec!["subjects/0".to_owned()]),
            630..740 => Self::Browse(vec![format!("search/{item}")]),
            740..950 => Self::Item(item),
            950..993 => Self::Cart(item),
            _ => Self::Checkout(item),
        }
    }

    fn names(&self, customer: usize) -> Vec<String> {
        match self {
            Self::Browse(names) => names.clone(),
            Self::Item(item) => vec![format!("item/{item}"), stock(item)],
            Self::Cart(item) | Self::Checkout(item) => vec![format!("item/{item}"), cart(customer)],
        }
    }

    /// What it does in the cache. A checkout adds an item first, so that no cart is empty.
    fn transaction(&self, tx: &mut Txn<'_, '_>, customer: usize) -> Result<(), Stop> {
        let names = self.names(customer);
        tx.need(&names)?;
        let registers = if matches!(self, Self::Browse(_)) { &names[..] } else { &names[..1] };
        registers.iter().try_for_each(|name| verify(tx.register(name).get()? == Some(content(name)), name))?;
        match self {
            Self::Browse(_) => Ok(()),
            Self::Item(_) => verify((0..=STOCK).contains(&tx.counter(&names[1]).get()?), &names[1]),
            Self::Cart(item) | Self::Checkout(item) => tx.set(&names[1]).add(*item),
        }
    }
}

fn stock(item: impl std::fmt::Display) -> String {
    format!("stock/{item}")
}

fn cart(customer: impl std::fmt::Display) -> String {
    format!("cart/{customer}")
}

fn content(name: &str) -> Value {
    format!("{name:.<500}").into()
}

fn deliver(tx: &mut Txn<'_, '_>, items: Value) -> Result<Value, Stop> {
    items.as_array().into_iter().flatten().try_for_each(|item| tx.counter(&stock(item)).add(STOCK))?;
    Ok(Value::Null)
}

/// Empties the caller's cart, and says of each item whether it was sold.
fn checkout(tx: &mut Txn<'_, '_>, _: Value) -> Result<Value, Stop> {
    let (cart, mut receipt) = (cart(tx.who().unwrap_or_default()), Vec::new());
    for item in tx.set(&cart).get()? {
        let is_sold = tx.counter(&stock(&item)).get()? > 0;
        if is_sold {
            tx.counter(&stock(&item)).add(-1)?;
        }
        tx.set(&cart).remove(item.clone())?;
        receipt.push(json!([item, is_sold]));
    }
    Ok(receipt.into())
}

async fn open_store(args: &CacheArgs) -> Outcome<Rig> {
    let store =
        |config: SiteConfig| config.strict("stock/").procedure("deliver", deliver).procedure("checkout", checkout);
    let rig = Rig::start(args, 2, Links::Mixed, store).await?;
    let (supplier, items) = (rig.beside(0, "supplier").open().await?, Vec::from_iter(0..args.items));
    for items in items.chunks(STOCKED_AT_ONCE) {
        patiently("stocking", async { Ok(supplier.call("deliver", items).await?) }).await?;
    }
    let kinds = [
        ("item", args.items),
        ("search", args.items),
        ("customer", args.caches),
        ("new", SUBJECTS),
        ("best", SUBJECTS),
        ("promotions", 1),
        ("subjects", 1),
    ];
    let names = kinds.into_iter().flat_map(|(kind, count)| (0..count).map(move |number| format!("{kind}/{number}")));
    let names = Vec::from_iter(names);
    audit::load(&rig, names.len(), |_| Vec::new(), |tx, at| tx.register(&names[at]).put(content(&names[at]))).await?;
    Ok(rig)
}

struct Customer {
    number: usize,
    cache: Cache,
    _proxies: Vec<Proxy>,
    round_trip: Duration,
    chance: Chance,
    last_write: Option<Commit>,
}

enum Sample {
    Page { time: Duration, has_missed: bool, is_write: bool },
    Checkout { time: Duration, round_trip: Duration },
}

async fn shop(
    args: &CacheArgs,
    customer: &mut Customer,
    items: &Zipf,
    sold: &Tally,
    end: Instant,
) -> Outcome<Vec<Sample>> {
    let (mut samples, mut in_cart) = (Vec::new(), BTreeSet::new());
    while Instant::now() < end {
        customer.chance.think(args.think()).await;
        let page = Page::choose(&mut customer.chance, items, customer.number);
        let done = timed(&customer.cache, |tx| page.transaction(tx, customer.number)).await?;
        let is_write = matches!(page, Page::Cart(_) | Page::Checkout(_));
        samples.push(Sample::Page { time: done.time, has_missed: done.has_missed, is_write });
        if let Page::Cart(item) | Page::Checkout(item) = page {
            in_cart.insert(item);
            customer.last_write = Some(done.commit);
        }
        if let Page::Checkout(_) = page {
            samples.push(pay(customer, std::mem::take(&mut in_cart), sold).await?);
        }
    }
    // What is left in carts is bought too, so that every write to them is checked.
    if !in_cart.is_empty() {
        pay(customer, in_cart, sold).await?;
    }
    Ok(samples)
}

async fn pay(customer: &Customer, in_cart: BTreeSet<usize>, sold: &Tally) -> Outcome<Sample> {
    let began = Instant::now();
    let receipt = customer.cache.call("checkout", Value::Null).await?;
    let (time, receipt) = (began.elapsed(), serde_json::from_value::<Vec<(usize, bool)>>(receipt)?);
    if BTreeSet::from_iter(receipt.iter().map(|(item, _)| *item)) != in_cart {
        return Err(format!("the cart had {in_cart:?}, and the receipt has {receipt:?}").into());
    }
    receipt.into_iter().for_each(|(item, is_sold)| sold.add(stock(item), -i64::from(is_sold)));
    Ok(Sample::Checkout { time, round_trip: customer.round_trip })
}

pub(super) async fn run(args: &CacheArgs) -> Outcome<Findings> {
    let (rig, items, sold) = (open_store(args).await?, Zipf::new(args.items, args.skew), Tally::default());
    let mut customers = client::open_all(0..args.caches, async |number| {
        let (way, mut chance) = (Way::of(number, rig.count()), Chance(number as u64));
        let (cache, _proxies) = client::open(&rig, number, &[way], Cache::builder().capacity(args.capacity)).await?;
        let recent = chance.recent(args.capacity, |chance| Page::choose(chance, &items, number).names(number));
        client::warm(&cache, &recent).await?;
        Ok(Customer { number, cache, _proxies, round_trip: way.round_trip, chance, last_write: None })
    })
    .await?;
    let end = Instant::now() + args.time();
    let samples =
        client::drive(&mut customers, end, async |customer| shop(args, customer, &items, &sold, end).await).await?;
    client::settle(customers.iter_mut().filter_map(|customer| customer.last_write.take())).await?;

    let (mut hits, mut misses, mut writes, mut checkouts, mut trips) = (vec![], vec![], vec![], vec![], vec![]);
    for sample in samples {
        match sample {
            Sample::Page { time, has_missed, is_write } => {
                if has_missed { &mut misses } else { &mut hits }.push(time);
                writes.extend(is_write.then_some(time));
            }
            Sample::Checkout { time, round_trip } => {
                checkouts.push(time);
                trips.push(time.div_duration_f64(round_trip + NEAR));
            }
        }
    }
    let pages = hits.len() + misses.len();
    let rows = vec![
        Row::new("transactions that hit", percent(hits.len(), pages), "%")
            .target("76 %", |share| share >= 76.0)
            .beside(format!("of {pages}, {:.1} % read-only", percent(pages - writes.len(), pages))),
        Row::times("a hit", &Figures::millis(hits)),
        Row::times("a miss", &Figures::millis(misses)),
        Row::times("adding to the cart", &Figures::millis(writes)),
        Row::times("a checkout", &Figures::millis(checkouts)),
        Row::trips("a checkout over its delays", &Figures::from_iter(trips), "1 round trip and durability"),
    ];
    let setting = format!(
        "TPC-W, browsing mix: {} items chosen by Zipf's law with exponent {}; {} caches of {} objects, {} ms think time; 20–110 ms to \
         two sites, {NEAR:?} between them, which durability takes. The hit ratio depends on skew, items and capacity.",
        args.items, args.skew, args.caches, args.capacity, args.think_ms
    );
    Ok(Findings { setting, rows, writes_checked: sold.check(&rig, STOCK).await? })
}
