//! Malformed and oversized requests. The codec of batches has its own fuzzing, in the gateway's crate.

use std::io::Write as _;
use std::net::Shutdown;

use flexlog_testkit::{Seeded, rounds};

use super::*;

/// The most memory that the process has ever mapped, which also shows an allocation that was never touched.
fn peak_mapped_mib(up: &Up) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", up.server.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmPeak:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10
}

/// Valid requests of most kinds, in both encodings.
fn samples() -> Vec<Vec<u8>> {
    let topic =
        create_topics_request::CreatableTopic::default().with_name(s("t")).with_configs(vec![Default::default()]);
    let resource = describe_configs_request::DescribeConfigsResource::default().with_resource_name(s("t"));
    let mut samples = Vec::new();
    for is_flexible in [false, true] {
        let version = |classic, flexible| if is_flexible { flexible } else { classic };
        samples.extend([
            encode(version(3, 9), &produce_request("t", batch((9, 0, 0), 0..3))),
            encode(version(11, 12), &fetch_request("t", 0)),
            encode(version(5, 7), &list_offsets_request("t", 1)),
            encode(version(8, 9), &metadata_request("t").with_allow_auto_topic_creation(false)),
            encode(version(1, 4), &DescribeLogDirsRequest::default().with_topics(Some(vec![Default::default()]))),
            encode(0, &DescribeTopicPartitionsRequest::default().with_cursor(Some(Default::default()))),
            encode(version(7, 8), &commit_request("g", "t", 1, "m")),
            encode(version(5, 7), &committed_request("g", "t")),
            encode(version(1, 4), &init_request("id", 1)),
            encode(version(2, 3), &add_partitions_request(("id", 9, 0), "t", &[0])),
            encode(version(2, 3), &transactional_commit_request(("id", 9, 0), "g", "t", 1)),
            encode(version(5, 7), &join_request("g", "")),
            encode(version(3, 5), &sync_request("g", "m", 1)),
            encode(version(4, 6), &CreateTopicsRequest::default().with_topics(vec![topic.clone()])),
            encode(version(1, 2), &delete_records_request("t", 0)),
            encode(version(3, 4), &DescribeConfigsRequest::default().with_resources(vec![resource.clone()])),
            encode(version(1, 2), &SaslAuthenticateRequest::default().with_auth_bytes("\0a\0b".into())),
        ]);
    }
    samples
}

#[test]
fn mutated_requests_harm_only_their_own_connections() {
    const EXTREMES: [&[u8]; 5] =
        [b"\x7f\xff\xff\xff", b"\xff\xff\xff\xff", b"\x80\0\0\0", b"\xff\xff\xff\xff\x07", b"\0\0\0\0"];
    let up = Up::start();
    let mut bystander = up.with_topic();
    bystander.produce("t", batch(NO_PRODUCER, [0])).unwrap();
    let (samples, mut dice, before) = (samples(), Seeded::new(1), peak_mapped_mib(&up));
    let mut answered = 0;
    let total = rounds(30_000);
    for _ in 0..total {
        let mut frame = samples[dice.below(samples.len() as u64) as usize].clone();
        for _ in 0..=dice.below(3) {
            let at = dice.below(frame.len() as u64) as usize;
            match dice.below(4) {
                0 => frame[at] = dice.draw() as u8,
                // Any other API or version.
                1 => frame[[1, 3][at % 2]] = dice.below(48) as u8,
                2 => frame[at..].iter_mut().zip(EXTREMES[at % EXTREMES.len()]).for_each(|(byte, new)| *byte = *new),
                _ => frame.truncate(at.max(4)),
            }
        }
        let mut kafka = up.connect();
        // The gateway may have closed the connection already.
        let _ = kafka.write_frame(&frame).and_then(|()| kafka.0.shutdown(Shutdown::Write));
        answered += usize::from(kafka.read_frame().is_ok());
    }
    assert!(
        (total / 20..total * 19 / 20).contains(&answered),
        "{answered} of {total}: the mutations are too mild or too wild"
    );
    assert!(peak_mapped_mib(&up) < before + 1024);
    bystander.create("u");
    assert_eq!(bystander.produce("u", batch(NO_PRODUCER, [0])), Ok(0));
    let (status, log) = up.server.terminate();
    assert!(status.success() && !log.contains("panicked"), "{log}");
}

#[test]
fn what_is_no_request_or_too_large_is_refused_at_once() {
    let up = Up::start();
    let too_large = [&(33_u32 << 20).to_be_bytes()[..], b"\0\0"].concat();
    let write_txn_markers = b"\0\0\0\x0a\0\x1b\0\0\0\0\0\0\xff\xff";
    for bytes in [&b"GET / HTTP/1.1\r\n"[..], b"\x16\x03\x01\x02\0\x01", &too_large, write_txn_markers] {
        let mut kafka = up.connect();
        kafka.0.write_all(bytes).unwrap();
        assert!(kafka.read_frame().is_err());
    }
    let message_too_large = Err(10);
    assert_eq!(up.with_topic().produce("t", batch(NO_PRODUCER, ["x".repeat((1 << 20) + 1)])), message_too_large);
    let (_, log) = up.server.terminate();
    for advice in ["is it a Kafka client?", "--kafka-cert", "34603008 bytes", "use `flexlog transaction abort`"] {
        assert!(log.contains(advice), "{advice}: {log}");
    }
}
