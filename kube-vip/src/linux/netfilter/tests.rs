//! Tests the netlink encoding of nftables messages and expressions.

use std::time::Duration;

use super::*;

const TABLE: Table<'_> = Table { family: Family::Device, name: "kv" };

/// A test case: its description, a function that builds the message, and the expected bytes in hex.
type Row = (&'static str, fn(&mut Batch), &'static str);

const MESSAGES: &[Row] = &[
    (
        "a table",
        |it| it.add_table(TABLE, false),
        "1c000000 000a 0504 0000000000000000 05000000  0700 0100 6b7600 00",
    ),
    (
        "an owned table",
        |it| it.add_table(TABLE, true),
        "24000000 000a 0504 0000000000000000 05000000  0700 0100 6b7600 00  0800 0200 00000006",
    ),
    (
        "a table deletion",
        |it| it.delete_table(Table { family: Family::Arp, name: "kv" }),
        "1c000000 020a 0500 0000000000000000 03000000  0700 0100 6b7600 00",
    ),
    (
        "a regular chain",
        |it| it.add_chain(TABLE, "abc", None),
        "24000000 030a 0504 0000000000000000 05000000  0700 0100 6b7600 00  0800 0300 61626300",
    ),
    (
        "an egress chain on two devices",
        |it| it.add_chain(TABLE, "abc", Some(Hook::Egress(&["e0", "e1"]))),
        "58000000 030a 0504 0000000000000000 05000000  0700 0100 6b7600 00  0800 0300 61626300 \
         2800 0480  0800 0100 00000001  0800 0200 00000000 \
                    1400 0480  0700 0100 653000 00  0700 0100 653100 00 \
         0b00 0700 66696c74657200 00",
    ),
    (
        "a map to verdicts",
        |it| {
            let set = Set { name: "m", kind: 7, length: 4, map: true, timeout: false };
            it.add_set(TABLE, set);
        },
        "4c000000 090a 0504 0000000000000000 05000000  0700 0100 6b7600 00  0600 0200 6d00 0000 \
         0800 0300 00000008  0800 0400 00000007  0800 0500 00000004  0800 0600 ffffff00 \
         0800 0a00 00000001",
    ),
    (
        "an element with a 180 ms timeout",
        |it| {
            let lifetime = Some(Duration::from_micros(180_999));
            let element = Element { key: &[10, 0, 0, 1], verdict: None, lifetime };
            it.add_element(TABLE, "s", element);
        },
        "44000000 0c0a 0504 0000000000000000 05000000  0700 0100 6b7600 00  0600 0200 7300 0000 \
         2000 0380  1c00 0180  0c00 0180  0800 0100 0a000001 \
                               0c00 0400 00000000000000b4",
    ),
    (
        "an element with a goto verdict",
        |it| {
            let verdict = Some(Verdict::Goto("abc"));
            let element = Element { key: &[10, 0, 0, 1], verdict, lifetime: None };
            it.add_element(TABLE, "m", element);
        },
        "50000000 0c0a 0504 0000000000000000 05000000  0700 0100 6b7600 00  0600 0200 6d00 0000 \
         2c00 0380  2800 0180  0c00 0180  0800 0100 0a000001 \
                               1800 0280  1400 0280  0800 0100 fffffffc  0800 0200 61626300",
    ),
    (
        "an empty set",
        |it| it.flush_set(TABLE, "s"),
        "24000000 0e0a 0500 0000000000000000 05000000  0700 0100 6b7600 00  0600 0200 7300 0000",
    ),
    (
        "an empty chain",
        |it| it.flush_chain(TABLE, "abc"),
        "24000000 080a 0500 0000000000000000 05000000  0700 0100 6b7600 00  0800 0200 61626300",
    ),
    (
        "a rule",
        |it| it.add_rule(TABLE, "abc", &[Expression::Do(Verdict::Drop)]),
        "58000000 060a 050c 0000000000000000 05000000  0700 0100 6b7600 00  0800 0200 61626300 \
         3400 0480  3000 0180  0e00 0100 696d6d65646961746500 0000 \
                               1c00 0280  0800 0100 00000000 \
                                          1000 0280  0c00 0280  0800 0100 00000000",
    ),
];

/// Each expression with its expected name and attributes.
const EXPRESSIONS: &[(Expression<'_>, &str, &str)] = &[
    (
        Expression::Load(Meta::Protocol, Register::One),
        "meta",
        "0800 0100 00000001  0800 0200 00000001",
    ),
    (Expression::Load(Meta::Time, Register::One), "meta", "0800 0100 00000001  0800 0200 0000001e"),
    (
        Expression::Packet { offset: 14, length: 4, to: Register::One },
        "payload",
        "0800 0100 00000001  0800 0200 00000001  0800 0300 0000000e  0800 0400 00000004",
    ),
    (
        Expression::NetworkOrder(Register::One),
        "byteorder",
        "0800 0100 00000001  0800 0200 00000001  0800 0300 00000001  0800 0400 00000008 \
         0800 0500 00000008",
    ),
    (
        Expression::Compare(Register::One, Comparison::Equal, &[8, 6]),
        "cmp",
        "0800 0100 00000001  0800 0200 00000000  0c00 0380  0600 0100 0806 0000",
    ),
    (
        Expression::Compare(Register::One, Comparison::Less, &[1, 2, 3, 4, 5, 6, 7, 8]),
        "cmp",
        "0800 0100 00000001  0800 0200 00000002  1000 0380  0c00 0100 0102030405060708",
    ),
    (Expression::In(Register::One, "s"), "lookup", "0600 0100 7300 0000  0800 0200 00000001"),
    (
        Expression::Map(Register::One, "m"),
        "lookup",
        "0600 0100 6d00 0000  0800 0200 00000001  0800 0300 00000000",
    ),
    (
        Expression::Segment { offset: 2, length: 2, to: Register::Word(5) },
        "payload",
        "0800 0100 0000000d  0800 0200 00000002  0800 0300 00000002  0800 0400 00000002",
    ),
    (
        Expression::Track(ConntrackKey::State, Register::One),
        "ct",
        "0800 0100 00000001  0800 0200 00000000",
    ),
    (
        Expression::Track(ConntrackKey::OriginalDestination6, Register::One),
        "ct",
        "0800 0100 00000001  0800 0200 00000016  0500 0300 00 000000",
    ),
    (
        Expression::Mask(Register::One, &[8, 0, 0, 0]),
        "bitwise",
        "0800 0100 00000001  0800 0200 00000001  0800 0300 00000004 \
         0c00 0480  0800 0100 08000000  0c00 0580  0800 0100 00000000",
    ),
    (
        Expression::Put(Register::Word(4), &[0x1f, 0x90]),
        "immediate",
        "0800 0100 0000000c  0c00 0280  0600 0100 1f90 0000",
    ),
    (
        Expression::Hash { from: Register::Word(4), length: 8, seed: 7, slots: 251 },
        "hash",
        "0800 0100 0000000c  0800 0200 00000001  0800 0300 00000008  0800 0400 000000fb \
         0800 0500 00000007",
    ),
    (
        Expression::Dnat { v4: true, address: Register::One, port: Register::Word(4) },
        "nat",
        "0800 0100 00000001  0800 0200 00000002  0800 0300 00000001  0800 0500 0000000c",
    ),
    (Expression::Masquerade, "masq", "0800 0100 00000010"),
    (Expression::Reject(RejectWith::Reset), "reject", "0800 0100 00000001  0500 0200 00 000000"),
    (
        Expression::Reject(RejectWith::Unreachable6),
        "reject",
        "0800 0100 00000000  0500 0200 04 000000",
    ),
    (Expression::Count, "counter", ""),
    (
        Expression::Do(Verdict::Accept),
        "immediate",
        "0800 0100 00000000  1000 0280  0c00 0280  0800 0100 00000001",
    ),
];

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn plain(text: &str) -> String {
    text.split_whitespace().collect()
}

#[test]
fn messages_have_the_expected_encoding() {
    let begin = "14000000 1000 0100 0000000000000000 0000000a";
    let end = "14000000 1100 0100 0000000000000000 0000000a";
    for (what, write, bytes) in MESSAGES {
        let mut batch = Batch::new();
        write(&mut batch);
        assert_eq!(hex(&batch.finish()), plain(&[begin, bytes, end].concat()), "{what}");
    }
}

#[test]
fn expressions_have_the_expected_encoding() {
    for (expression, name, bytes) in EXPRESSIONS {
        let mut written = Vec::new();
        expression.write(&mut attributes::Attributes(&mut written));
        let data = written.split_off((4 + name.len() + 1).next_multiple_of(4));
        assert_eq!(&written[4..4 + name.len()], name.as_bytes(), "{expression:?}");
        assert_eq!(hex(&data[4..]), plain(bytes), "{expression:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_batch_is_atomic() {
    crate::testing::namespace::in_namespace(|| async {
        let filter = Filter::open().unwrap();
        let mut batch = Batch::new();
        batch.add_table(TABLE, false);
        batch.flush_set(TABLE, "missing");
        batch.add_chain(TABLE, "abc", None);
        let error = filter.change(batch).unwrap_err();
        assert_eq!(error.errno(), Some(libc::ENOENT), "{error}");
        let remove = || {
            let mut batch = Batch::new();
            batch.delete_table(TABLE);
            filter.change(batch).map_err(|error| error.errno())
        };
        assert_eq!(remove(), Err(Some(libc::ENOENT)), "the table is there");
        let mut batch = Batch::new();
        batch.add_table(TABLE, false);
        filter.change(batch).unwrap();
        assert_eq!(remove(), Ok(()));
    });
}
