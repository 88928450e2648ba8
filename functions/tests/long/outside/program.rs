//! A user's worker, which is built outside the workspace: `outside CLUSTER STORE_FILE`.

use std::collections::HashMap;

use flexlog_client::Client;
use flexlog_functions::{Ctx, Error, Fun, Redb, Table, Worker};
use serde_json::{Value, json};

type Counts = HashMap<String, u32>;

const FLOATS: Table<Vec<f64>> = Table::new("floats");
const MAPS: Table<Value> = Table::new("maps");
const COUNTS: Table<Counts> = Table::new("counts");
const ECHO: Fun<Vec<f64>, Vec<f64>> = Fun::new("echo");
const FROM_BITS: Fun<u64, f64> = Fun::new("from_bits");
const TOTAL: Fun<Counts, u32> = Fun::new("total");

/// Passes numbers through a table, a call and an effect. They arrive and return as bits, which no parser can round.
async fn floats(ctx: Ctx, bits: Vec<u64>) -> Result<Vec<u64>, Error> {
    ctx.write(&FLOATS, "all", &bits.into_iter().map(f64::from_bits).collect()).await?;
    let numbers = ctx.read(&FLOATS, "all").await?.unwrap_or_default();
    let numbers = ctx.call(ECHO, &numbers).await?;
    let numbers = ctx.run("copy", move |_| std::future::ready(Ok::<_, !>(numbers.clone()))).await?;
    pause(&ctx).await?;
    Ok(numbers.into_iter().map(f64::to_bits).collect())
}

/// Returns the errors of using a number as a value, an input, an effect's result and a function's result.
async fn errors(ctx: Ctx, bits: u64) -> Result<[Option<String>; 4], Error> {
    let number = f64::from_bits(bits);
    let errors = [
        ctx.write(&FLOATS, "one", &vec![number]).await.err(),
        ctx.call(ECHO, &vec![number]).await.err(),
        ctx.run("copy", move |_| std::future::ready(Ok::<_, !>(Some(number)))).await.err(),
        ctx.call(FROM_BITS, &bits).await.err(),
    ];
    Ok(errors.map(|error| error.map(|error| error.to_string())))
}

/// The order of a `HashMap` differs in a replay, and with `preserve_order` so does that of a `Value` made from it.
async fn maps(ctx: Ctx, counts: Counts) -> Result<u32, Error> {
    ctx.write(&COUNTS, "plain", &counts).await?;
    ctx.write(&MAPS, "nested", &json!({ "list": [counts] })).await?;
    let total = ctx.call(TOTAL, &counts).await?;
    pause(&ctx).await?;
    Ok(total)
}

/// Waits until the test resolves the promise that this prints.
async fn pause(ctx: &Ctx) -> Result<(), Error> {
    let (promise, resumed) = ctx.promise();
    let announce = move |_| async move {
        println!("paused {promise}");
        Ok::<_, !>(())
    };
    ctx.run("announce", announce).await?;
    resumed.await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let words: Vec<String> = std::env::args().collect();
    let worker = Worker::new(Client::connect(&words[1]).await?, "outside", Redb::open(words[2].as_ref())?)
        .on(Fun::new("floats"), floats)
        .on(Fun::new("errors"), errors)
        .on(Fun::new("maps"), maps)
        .on(ECHO, |_, numbers| async { Ok(numbers) })
        .on(FROM_BITS, |_, bits| async move { Ok(f64::from_bits(bits)) })
        .on(TOTAL, |_, counts: Counts| async move { Ok(counts.values().sum::<u32>()) });
    Ok(worker.serve_and("127.0.0.1:0", |address| println!("ready {address}")).await?)
}
