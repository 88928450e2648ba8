//! A program as its users wrote it against the first released client: every public call, type and field once.
//! It must compile unchanged and end with `ok` against every later release.

#![allow(clippy::print_stdout, reason = "it is a command")]

use std::time::{Duration, SystemTime};

use flexlog_client::{
    AppendError, BoundChange, Client, ClusterId, Color, ColorInfo, ColorOptions, Condition, Cursor, Event, IntoPayload,
    Log, NextOutcome, PrevOutcome, ReadOutcome, Record, RetentionChange, SeqNum, Subscription, Tag, Tagged,
};

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

async fn until_progress(events: &mut Subscription) -> Outcome<Vec<(SeqNum, Record)>> {
    let mut seen = Vec::new();
    while let Some(event) = events.next().await {
        match event? {
            Event::Record { number, record } => seen.push((number, record)),
            Event::Trimmed { point } => println!("trimmed {point}"),
            Event::Progress { upto: _ } => break,
        }
    }
    Ok(seen)
}

fn payload(value: impl IntoPayload) -> impl IntoPayload {
    value
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7480".into());
    let name = format!("released-{}", SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_nanos());
    let client: Client = Client::builder()
        .append_deadline(Duration::from_secs(20))
        .deadline(Duration::from_secs(10))
        .connect_deadline(Duration::from_secs(10))
        .subscription_window(1 << 20)
        .connect(address.as_str())
        .await?;
    let _: ClusterId = client.cluster();
    let _: String = client.address();

    let retention = RetentionChange::default();
    let info: ColorInfo = client.create_color(&name, ColorOptions { owner: None, width: 0, retention }).await?;
    let log: Log = client.existing_color(&name).await?;
    let _: Color = log.color();
    assert_eq!(log.name(), name);
    assert_eq!(client.color_info(&name).await?, info);

    let first = log.append(payload("one")).await?;
    let second = log.append_record(Record::new("two")?).await?;
    assert!(first < second);
    let batch = log.append_batch([Record::new("three")?, Record::new(b"four".to_vec())?]).await?;
    let pending = log.submit(Record::new("five")?).await?;
    let five = pending.await?;
    assert!(five >= batch.end);
    let tail = log.tail().await?;
    let six = log.append_if(Record::new("six")?, Condition::Tail(tail)).await?;
    assert_eq!(six, tail);
    match log.append_if(Record::new("never")?, Condition::Tail(tail)).await {
        Err(AppendError::ConditionFailed { .. }) => {}
        other => return Err(format!("a false condition gave {other:?}").into()),
    }

    match log.read(first).await? {
        ReadOutcome::Record(record) => assert_eq!(&record.payload()[..], b"one"),
        other => return Err(format!("{other:?}").into()),
    }
    assert!(matches!(log.read_next(second).await?, NextOutcome::Record { number, .. } if number == second));
    assert!(matches!(log.read_prev(SeqNum::MAX).await?, PrevOutcome::Record { number, .. } if number == six));

    let ann: Tagged = log.tag(Tag::new("ann")?);
    let a1 = ann.append("tea").await?;
    let a2 = ann.append_after(Some(a1), "cake").await?;
    match ann.append_after(Some(a1), "lost").await {
        Err(AppendError::ConditionFailed { last, .. }) => assert_eq!(last, Some(a2)),
        other => return Err(format!("{other:?}").into()),
    }
    assert_eq!(ann.last().await?.map(|(number, _)| number), Some(a2));
    assert!(matches!(ann.read_next(SeqNum::MIN).await?, NextOutcome::Record { number, .. } if number == a1));
    let tagged = until_progress(&mut ann.subscribe(SeqNum::MIN)).await?;
    assert_eq!(tagged.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [a1, a2]);
    ann.trim(a1).await?;
    ann.forget(a2).await?;

    let all = until_progress(&mut log.subscribe(SeqNum::MIN)).await?;
    assert_eq!(all.len(), 6, "two records are gone with their only tag");
    let _: Subscription = log.subscribe_from_now().await?;
    let _: Subscription = log.subscribe_since(SystemTime::now()).await?;

    log.set_aux(six, "beside").await?;
    let _ = log.aux(six).await?;

    let mut cursor: Cursor = log.cursor("reader").await?;
    cursor.save(second).await?;
    assert_eq!(cursor.load().await?, Some(second));
    assert_eq!((cursor.name(), cursor.position()), ("reader", Some(second)));

    let other = client.color(&format!("{name}-other")).await?;
    client.append_together([(&log, vec![Record::new("both")?]), (&other, vec![Record::new("both")?])]).await?;

    client
        .set_retention(&name, RetentionChange { max_age_secs: BoundChange::default(), ..RetentionChange::default() })
        .await?;
    assert!(client.colors().await?.iter().any(|color| color.name == name));
    let _ = client.colors_after(None).await?;
    let _ = client.status().await?;
    let point = log.trim(first).await?;
    assert!(point >= first);
    match log.read(first).await? {
        ReadOutcome::Trimmed { point } => assert!(point >= first),
        other => return Err(format!("{other:?}").into()),
    }
    client.close().await;
    println!("ok");
    Ok(())
}
