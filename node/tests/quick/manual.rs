//! The Rust code of the manual's pages for developers, line for line.

use flexlog_client::{
    AppendError, BoundChange, Client, ColorSpec, Condition, Event, Record, RetentionChange, SeqNum, Tag,
};
use flexlog_testkit::{On, Server, folder};

type Outcome = Result<(), Box<dyn std::error::Error>>;

const PAGES: [&str; 4] = [
    include_str!("../../../docs/develop/tags.md"),
    include_str!("../../../docs/develop/subscriptions.md"),
    include_str!("../../../docs/develop/colors.md"),
    include_str!("../../../docs/develop/runtimes.md"),
];

/// The lines of some code, without indentation, blank lines and lines that are only a comment.
fn statements(code: &str) -> String {
    let lines = code.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("//"));
    Vec::from_iter(lines).join("\n")
}

#[test]
fn every_block_of_the_pages_is_run() {
    let tested = statements(concat!(include_str!("manual.rs"), include_str!("../../../examples/runtime.rs")));
    for page in PAGES {
        let blocks = Vec::from_iter(page.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next()));
        assert!(!blocks.is_empty(), "no code in {page:.30}");
        for block in blocks {
            assert!(tested.contains(&statements(block)), "this code is in no test:\n{block}");
        }
    }
}

#[tokio::test]
async fn examples_run() -> Outcome {
    let Some(folder) = folder(On::Tmpfs) else { return Ok(()) };
    let server = Server::start(folder.path());
    let client = Client::connect(&server.address).await?;
    tags_select_records(&client).await?;
    false_condition_names_the_last_number(&client).await?;
    tail_condition_holds_once(&client).await?;
    writer_pipelines_conditional_appends(&client).await?;
    forgotten_tag_is_unused(&client).await?;
    atomic_append_numbers_each_part(&client).await?;
    subscription_follows_from_now(&client).await?;
    feed_reports_its_end(&client).await?;
    cursor_resumes(&client).await?;
    color_is_created_with_settings(&client).await?;
    recreated_color_numbers_higher(&client).await?;
    close_waits_for_appends(client).await
}

async fn tags_select_records(client: &Client) -> Outcome {
    let log = client.color("orders").await?;
    let order = log.tag(Tag::new("order-18")?);
    order.append("placed").await?;
    log.append("a record of something else").await?;
    let paid = order.append("paid").await?;

    assert_eq!(order.read_all(SeqNum::MIN).await?.records.len(), 2);
    assert_eq!(order.last().await?.map(|(number, _)| number), Some(paid));
    Ok(())
}

async fn false_condition_names_the_last_number(client: &Client) -> Outcome {
    let seat = client.color("seats").await?.tag(Tag::new("12A")?);
    let first = seat.append_after(None, "ann").await?; // `None`: the tag must be unused

    match seat.append_after(None, "bob").await {
        Err(AppendError::ConditionFailed { last, .. }) => assert_eq!(last, Some(first)),
        other => panic!("the seat was given twice: {other:?}"),
    }
    seat.append_after(Some(first), "ann, checked in").await?;
    Ok(())
}

async fn tail_condition_holds_once(client: &Client) -> Outcome {
    let log = client.color("elections").await?;
    let tail = log.tail().await?;
    log.append_if(Record::new("ann leads")?, Condition::Tail(tail)).await?;

    let late = log.append_if(Record::new("bob leads")?, Condition::Tail(tail)).await;
    assert!(matches!(late, Err(AppendError::ConditionFailed { .. })));
    Ok(())
}

async fn writer_pipelines_conditional_appends(client: &Client) -> Outcome {
    let journal = client.color("calls").await?.tag(Tag::new("call-1")?);
    let mut writer = journal.writer(None).await?;
    for step in ["reserved", "charged", "shipped"] {
        writer.submit(step).await?; // does not wait for the number
    }
    let last = writer.flush().await?; // fails if another writer came between

    assert_eq!(journal.last().await?.map(|(number, _)| number), last);
    Ok(())
}

async fn forgotten_tag_is_unused(client: &Client) -> Outcome {
    let log = client.color("jobs").await?;
    let job = log.tag(Tag::new("job-1")?);
    let done = job.append_after(None, "done").await?;
    let running = log.tag(Tag::new("job-2")?);
    running.append_after(None, "started").await?;

    job.forget(done).await?; // trims the tag, and drops its last number
    log.trim(done).await?; // frees its slot; safe, as no unfinished job began earlier

    assert_eq!(job.last().await?, None);
    assert!(running.last().await?.is_some());
    job.append_after(None, "the tag is unused again").await?;
    Ok(())
}

async fn atomic_append_numbers_each_part(client: &Client) -> Outcome {
    let (sales, stock) = (client.color("sales").await?, client.color("stock").await?);
    let sale = (&sales, vec![Record::new("one lamp")?]);
    let change = (&stock, vec![Record::new("lamps: -1")?]);
    let numbers = client.append_atomic([sale, change]).await?;

    assert_eq!(stock.stats().await?.last, Some(numbers[1].start));
    Ok(())
}

async fn subscription_follows_from_now(client: &Client) -> Outcome {
    let log = client.color("chat").await?;
    let mut events = log.subscribe_from_now().await?;
    log.append("hello").await?;

    while let Some(event) = events.next().await {
        if let Event::Record { record, .. } = event? {
            assert_eq!(record.payload(), "hello");
            break;
        }
    }
    Ok(())
}

async fn feed_reports_its_end(client: &Client) -> Outcome {
    let log = client.color("votes").await?;
    log.append_batch([Record::new("yes")?, Record::new("no")?]).await?;

    let mut feed = log.feed(SeqNum::MIN).await?;
    let mut votes = 0;
    loop {
        match feed.next().await? {
            Event::Record { .. } => votes += 1,
            Event::Trimmed { point } => return Err(format!("trimmed to {point}").into()),
            Event::Progress { .. } => break, // caught up; `next` would now follow
        }
    }
    assert_eq!(votes, 2);
    Ok(())
}

async fn cursor_resumes(client: &Client) -> Outcome {
    let log = client.color("mails").await?;
    let first = log.append("to ann").await?;

    let mut cursor = log.cursor("sender").await?;
    let mut events = cursor.subscribe(); // from the saved position, or the start
    while let Some(event) = events.next().await {
        match event? {
            Event::Record { number, .. } => {
                // Send the mail here. After a crash before the save, it comes again.
                cursor.save(number.above()).await?;
                break;
            }
            Event::Trimmed { point } => return Err(format!("lost mails up to {point}").into()),
            Event::Progress { .. } => {}
        }
    }

    let after_restart = log.cursor("sender").await?;
    assert_eq!(after_restart.position(), Some(first.above()));
    Ok(())
}

async fn color_is_created_with_settings(client: &Client) -> Outcome {
    let day = BoundChange::Set(86_400.try_into()?);
    let retention = RetentionChange { max_age_secs: day, ..Default::default() };
    let spec = ColorSpec::new("carts/ann").retention(retention).label("team", "shop");
    let log = client.log(&client.ensure_color(spec).await?)?;

    assert_eq!(log.labels().await?["team"], "shop");
    Ok(())
}

async fn recreated_color_numbers_higher(client: &Client) -> Outcome {
    let log = client.color("carts/bob").await?;
    let lamp = log.append("lamp").await?;
    let stats = log.stats().await?;
    assert_eq!((stats.count, stats.bytes), (1, 4));

    assert!(client.delete_color("carts/bob").await?);
    assert!(log.append("too late").await.is_err());
    let recreated = client.color("carts/bob").await?;
    assert!(recreated.append("desk").await? > lamp);
    Ok(())
}

async fn close_waits_for_appends(client: Client) -> Outcome {
    use std::time::Duration;

    let log = client.color("results").await?;
    log.append("done").await?; // acknowledged: safe without a close
    let _pending = log.submit(Record::new("a metric")?).await?;

    let is_complete = client.close_within(Duration::from_secs(30)).await;
    assert!(is_complete, "appends were still in flight");
    Ok(())
}
