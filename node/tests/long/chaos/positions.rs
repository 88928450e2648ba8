//! Deletes and recreates one name amid the faults. A reader that resumes at its saved position must skip nothing (I17).

use std::error::Error;
use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::Instant;

use flexlog_client::{Client, ColorSpec, NextOutcome, SeqNum};
use flexlog_testkit::Seeded;
use tokio::time::sleep;

use super::{COLORS, Chaos, PATIENT, between};

const NAME: &str = "recreated";

/// Runs until the faults have ended and the name has had three colors.
pub async fn recreate(chaos: Rc<Chaos>, mut seeded: Seeded) {
    let client = chaos.fleet.client(1, PATIENT / 10 * chaos.fleet.slowness).await;
    let begun = Instant::now();
    let mut saved = SeqNum::MIN;
    let mut generations = 0;
    let mut placement = COLORS[0];
    while !chaos.is_over() || generations < 3 {
        if seeded.below(3) == 0 {
            placement = COLORS[seeded.below(COLORS.len() as u64) as usize];
        }
        let (_, owner, width) = placement;
        let spec = ColorSpec::new(NAME).owner(owner).width(NonZeroU32::new(width));
        match next_generation(&client, spec, &mut saved).await {
            Ok(()) => {
                generations += 1;
                chaos.note("recreated", "a color", &format!(" under {owner}, and read up to {saved}"));
            }
            Err(error) => chaos.assert_in_time(begun, "recreating a color", &error.to_string()),
        }
        sleep(between(&mut seeded, 300, 2000)).await;
    }
}

async fn next_generation(client: &Client, spec: ColorSpec, saved: &mut SeqNum) -> Result<(), Box<dyn Error>> {
    client.delete_color(NAME).await?;
    let log = client.log(&client.ensure_color(spec).await?)?;
    let first = log.append("first").await?;
    assert!(first >= *saved, "a reader that resumes at {saved} skips {first}");
    match log.read_next(*saved).await? {
        NextOutcome::Record { number, .. } => assert_eq!(number, first),
        NextOutcome::Trimmed { point } => panic!("a new color is trimmed up to {point}"),
        NextOutcome::NotYet { .. } => return Err("the record did not settle in time".into()),
    }
    *saved = log.tail().await?;
    Ok(())
}
