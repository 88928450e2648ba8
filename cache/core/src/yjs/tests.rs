//! Fixed updates. `cache/web/tests/merge.test.js` compares random ones with Yjs itself.

use super::{Content, MAX_DEPTH, clock_ends, is_update, measure, merge, orphans_content, replace_contents};
use crate::Blob;

/// Client 5 writes "hi" to the text "t".
const HI: &[u8] = &[1, 1, 5, 0, 4, 1, 1, b't', 2, b'h', b'i', 0];

fn number(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

fn string(text: &str) -> Vec<u8> {
    [&number(text.len() as u64), text.as_bytes()].concat()
}

/// Client 5 puts one item into the root type "t".
fn item(kind: u8, content: &[u8]) -> Vec<u8> {
    [&[1, 1, 5, 0, kind, 1, 1, b't'], content, &[0]].concat()
}

fn merged(updates: &[&[u8]]) -> Vec<u8> {
    let merged = merge(updates.iter().copied()).unwrap();
    assert_eq!(merge([&merged[..]]).unwrap(), merged, "a second merge changes nothing");
    merged
}

#[test]
fn only_a_whole_update_is_valid() {
    assert!(is_update(HI) && is_update(&[0, 0]));
    assert!((0..HI.len()).all(|length| !is_update(&HI[..length])));
    assert!(!is_update(&[HI, &[0]].concat()));
    assert_eq!(merge([HI, &HI[1..]]), None);
}

#[test]
fn json_is_valid_exactly_if_javascript_parses_it() {
    let valid =
        [r#""\ud83d""#, r#"{"\udc00":[]}"#, "1e999", "-0.0E-1", " [ 1 , { } , null ]\n", "\"\u{7f}\\/\"", "true"];
    for json in valid {
        assert!(is_update(&item(5, &string(json))), "{json}");
        assert!(is_update(&item(6, &[string("bold"), string(json)].concat())), "{json}");
    }
    let invalid = [
        "",
        "undefined",
        "NaN",
        "01",
        "1.",
        "-",
        "1e",
        "+1",
        "[1,]",
        "[,1]",
        "[1}",
        "[1]]",
        "[",
        "{1:1}",
        r#"{"a"}"#,
        r#"{"a":1,}"#,
        r#""\u12g4""#,
        r#""\x""#,
        "\"\n\"",
        "\"",
        "tru",
        "1 1",
        "1,",
    ];
    for json in invalid {
        assert!(!is_update(&item(5, &string(json))), "{json}");
    }
}

#[test]
fn values_nest_up_to_the_limit() {
    let any = |depth: usize| item(8, &[&[1][..], &[117, 1].repeat(depth), &[126]].concat());
    let json = |depth: usize| item(5, &string(&["[".repeat(depth), "]".repeat(depth)].concat()));
    for nested in [any, json] {
        assert_eq!(measure(&nested(MAX_DEPTH)).unwrap().depth, MAX_DEPTH);
        assert!(!is_update(&nested(MAX_DEPTH + 1)) && !is_update(&nested(400_000)));
    }
}

#[test]
fn ids_and_clocks_are_safe_integers() {
    let collected = |client, clock| [&[1, 1][..], &number(client), &number(clock), &[0, 1, 0]].concat();
    let highest = (1 << 53) - 1;
    assert_eq!(measure(&collected(highest, highest - 1)).unwrap().clock, highest);
    assert!(!is_update(&collected(highest + 1, 0)) && !is_update(&collected(1, highest)));
}

#[test]
fn what_makes_yjs_throw_is_invalid() {
    assert!(!is_update(&[0xff, 0xff, 0xff, 0xff, 0x07, 0]), "more clients than bytes");
    assert!(!is_update(&[1, 1, 5, 0, 0x84, 5, 0, 1, b'x', 0]), "its own origin");
    assert!(!is_update(&item(4, &[1, 0xff])), "not UTF-8");
    assert!(!is_update(&item(1, &[0])), "an empty deletion");
    assert!(!is_update(&item(7, &[7])), "an unknown type");
    assert!(!is_update(&item(8, &[1, 115])), "an unknown value");
    assert!(!is_update(&item(9, &[1, b'g', 126])), "a subdocument whose options are null");
    assert!(!is_update(&item(11, &[0])), "an unknown content");
}

#[test]
fn merging_copies_every_kind_of_content() {
    let bigint = [122, 0, 0, 0, 0, 0, 0, 4, 226];
    let unsorted_object = [118, 3, 1, b'z', 127, 1, b'a', 125, 0x40, 1, b'm', 123, 0x7f, 0xf8, 0, 0, 0, 0, 0, 0];
    let updates = [
        item(2, &[vec![2], string("undefined"), string("1.50")].concat()),
        item(3, &[2, 0, 255]),
        item(5, &string(r#"{"z":"\ud83d","a":1e21}"#)),
        item(6, &[string("size"), string("12")].concat()),
        item(7, &[5, 1, b'h']),
        item(8, &[&[2][..], &bigint, &unsorted_object].concat()),
        item(9, &[1, b'g', 118, 1, 4, b'm', b'e', b't', b'a', 125, 1]),
    ];
    for update in updates {
        assert_eq!(merged(&[&update, &update]), update);
    }
}

#[test]
fn typing_is_joined_and_a_gap_is_kept() {
    let second: &[u8] = &[1, 1, 5, 2, 0x84, 5, 1, 1, b'!', 0];
    let third: &[u8] = &[1, 1, 5, 3, 0x84, 5, 2, 1, b'?', 0];
    let with_gap = merged(&[third, HI]);
    assert_eq!(with_gap, [1, 3, 5, 0, 4, 1, 1, b't', 2, b'h', b'i', 10, 1, 0x84, 5, 2, 1, b'?', 0]);
    assert_eq!(merged(&[&with_gap, second]), item(4, &string("hi!?")));
}

#[test]
fn deleting_half_of_a_surrogate_pair_leaves_a_replacement_character() {
    let delete_second_half: &[u8] = &[0, 1, 5, 1, 2, 1];
    let expected = [&[1, 2, 5, 0, 4, 1, 1, b't'][..], &string("a\u{fffd}"), &[0x81, 5, 1, 1, 1, 5, 1, 2, 1]].concat();
    assert_eq!(merged(&[&item(4, &string("a\u{1f600}")), delete_second_half]), expected);
}

#[test]
fn the_loser_of_concurrent_puts_is_dropped_with_its_children() {
    // Client 5 puts a text with "hi" under the key "k", and client 6 puts `true` there.
    let loser: &[u8] = &[1, 2, 5, 0, 0x27, 1, 1, b'm', 1, b'k', 2, 4, 0, 5, 0, 2, b'h', b'i', 0];
    let winner: &[u8] = &[1, 1, 6, 0, 0x28, 1, 1, b'm', 1, b'k', 1, 120, 0];
    let expected = [&[2], &winner[1..12], &[2, 5, 0, 0x21, 1, 1, b'm', 1, b'k', 1, 0, 2], &[1, 5, 1, 0, 1]].concat();
    assert_eq!(merged(&[loser, winner]), expected);

    // The same put overwrites nothing while an earlier update of its client is missing.
    let mut pending = winner.to_vec();
    pending[3] = 1;
    assert_eq!(merged(&[loser, &pending]), [&[2], &pending[1..12], &loser[1..]].concat());
}

#[test]
fn a_merge_still_shows_whether_the_deleter_of_a_type_saw_its_content() {
    // Client 5 adds a nested text with "hi".
    let text: &[u8] = &[1, 2, 5, 0, 7, 1, 1, b'a', 2, 4, 0, 5, 0, 2, b'h', b'i', 0];
    for (seen_ticks, is_lost) in [(1, true), (2, true), (3, false)] {
        let incoming = merged(&[text, &[0, 1, 5, 1, 0, seen_ticks]]);
        assert!(!incoming.contains(&b'i'));
        assert_eq!(orphans_content(&[Blob(text.into())], &[Blob(incoming.into())], false, &[5]), is_lost);
    }
}

#[test]
fn contents_are_replaced_in_place() {
    let replaced = replace_contents(HI, |kind, bytes| {
        assert_eq!((kind, bytes), (4, &b"\x02hi"[..]));
        Some(Content::new(8, vec![2, 120, 121]))
    });
    assert_eq!(replaced.unwrap(), item(8, &[2, 120, 121]));
}

#[test]
fn each_client_has_one_clock_end() {
    let mut ends = Vec::new();
    clock_ends(&[2, 2, 6, 3, 0, 1, 0, 4, 1, 5, 0, 0, 2, 0], &mut |client, end| ends.push((client, end)));
    assert_eq!(ends, [(6, 8), (5, 2)]);
}
