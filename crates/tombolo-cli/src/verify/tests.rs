use super::{FirstKey, compare_digests, differing_parts, first_difference, guess_http_address, *};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpListener;
use tombolo_node::Status;
use tombolo_node::status::TableStatus;
use tombolo_server::http::view::{DigestView, KeyChecksumView};

fn digest(seen: &[(&str, u64)], fingerprint: &str) -> DigestView {
    DigestView {
        seen: seen.iter().map(|(origin, count)| ((*origin).to_owned(), *count)).collect(),
        fingerprint: fingerprint.into(),
        parts: vec!["0".into(), fingerprint.into()],
        at_rest: true,
    }
}

#[test]
fn only_digests_of_the_same_writes_are_compared() {
    let one = digest(&[("a", 5), ("b", 2)], "f");
    let same = digest(&[("b", 2), ("a", 5)], "f");
    let equal = TableResult::Equal { fingerprint: "f".into() };
    assert_eq!(compare_digests(&[("n1", &one), ("n2", &same)]), equal);

    let behind = digest(&[("a", 3)], "e");
    let ahead = digest(&[("a", 3), ("b", 2), ("c", 1)], "g");
    let why = |lines: &[&str]| TableResult::NotComparable {
        why: lines.iter().map(|line| (*line).to_owned()).collect(),
    };
    assert_eq!(
        compare_digests(&[("n1", &one), ("n2", &behind)]),
        why(&["n2 is behind by 4 writes"])
    );
    assert_eq!(
        compare_digests(&[("n1", &one), ("n2", &ahead)]),
        why(&["n1 is behind by 1 write", "n2 is behind by 2 writes"])
    );
    let other = digest(&[("a", 5), ("b", 2)], "e");
    assert_eq!(
        compare_digests(&[("n1", &one), ("n2", &other)]),
        TableResult::Different { first: None }
    );
    let moving = DigestView { at_rest: false, ..other };
    assert_eq!(
        compare_digests(&[("n1", &one), ("n2", &moving)]),
        why(&["clients are writing to the table"])
    );
    assert_eq!(differing_parts(&[&one, &moving]), [1]);
}

#[test]
fn the_first_differing_key_is_the_lowest_in_byte_order() {
    let sum = |base64: &str, sum: &str| KeyChecksumView {
        key: base64.into(),
        key_base64: base64.into(),
        sum: sum.into(),
    };
    // `Zg==` is f, `/w==` a byte above all letters, `YQ==` a, which both have.
    let one = vec![sum("YQ==", "1"), sum("Zg==", "2"), sum("/w==", "3")];
    let other = vec![sum("YQ==", "1"), sum("/w==", "4")];
    let (bytes, first) = first_difference(vec![("n1".into(), one), ("n2".into(), other)]).unwrap();
    assert_eq!((bytes.as_slice(), first.key.as_str()), (b"f".as_slice(), "Zg=="));
    let nodes: BTreeMap<String, Option<String>> =
        [("n1".to_owned(), Some("2".to_owned())), ("n2".to_owned(), None)].into();
    assert_eq!(first.nodes, nodes);
}

#[test]
fn the_http_port_of_other_nodes_is_derived_from_the_first_node() {
    let at = |cluster| guess_http_address("127.0.0.1:7380", "10.0.0.1:7381", cluster);
    assert_eq!(at("10.0.0.2:7391").as_deref(), Some("10.0.0.2:7390"));
    assert_eq!(at("[fd00::2]:7381").as_deref(), Some("[fd00::2]:7380"));
    assert_eq!(at("10.0.0.2:1"), None);
    assert_eq!(at("nowhere"), None);
}

fn report() -> VerifyReport {
    let first = FirstKey {
        key: "a\x1b".into(),
        key_base64: "YRs=".into(),
        nodes: [("n1".to_owned(), Some("2".to_owned())), ("n2".to_owned(), None)].into(),
        certain: true,
    };
    let tables = [
        ("default".to_owned(), TableResult::Equal { fingerprint: "ff".into() }),
        ("carts".to_owned(), TableResult::Different { first: Some(first) }),
        (
            "jobs".to_owned(),
            TableResult::NotComparable { why: vec!["n2 is behind by 4 writes".into()] },
        ),
    ];
    VerifyReport {
        nodes: vec!["n1".into(), "n2".into()],
        left_out: vec![("n3".into(), "it is down".into())],
        tables: tables.into(),
    }
}

#[test]
fn the_report_names_tables_and_keys_that_differ() {
    let golden = "\
DIFFERENT: 1 of 3 tables differ on n1, n2
n3 was not compared: it is down

TABLE    RESULT
carts    DIFFERENT       first difference at key a?: n1 has checksum 2, n2 does not have the key
default  equal           fingerprint ff
jobs     not comparable  n2 is behind by 4 writes
";
    assert_eq!(&*report().render(false), golden);
    let value: serde_json::Value = serde_json::from_str(&render_json(&report())).unwrap();
    assert_eq!(value["equal"], false);
    assert_eq!(value["tables"]["carts"]["first"]["nodes"]["n1"], "2");
    assert_eq!(value["tables"]["jobs"]["result"], "not_comparable");
}

/// Serves the responses of a node that has seen the same writes as all others, and holds `keys` in
/// part 1.
fn fake_node(name: &'static str, fingerprint: &'static str, keys: &'static [&str]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let respond = move |request: &str| -> serde_json::Value {
        if request.starts_with("GET /api/v1/status") {
            let table = TableStatus { name: "carts".into(), ..Default::default() };
            let view = Status {
                name: name.into(),
                cluster_names: vec!["tombolo".into()],
                tables: vec![table],
                ..Default::default()
            };
            return serde_json::to_value(view).unwrap();
        }
        if request.starts_with("GET /api/v1/digest?table=carts&") && request.contains("part=1") {
            let sum = format!("{fingerprint}0");
            let sum = |key: &&str| json!({ "key": key, "key_base64": key, "sum": sum });
            return json!({ "keys": keys.iter().map(sum).collect::<Vec<_>>() });
        }
        assert!(request.starts_with("GET /api/v1/digest?table=carts&lasting="), "{request}");
        serde_json::to_value(digest(&[("a", 5)], fingerprint)).unwrap()
    };
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).unwrap();
            let body = respond(&String::from_utf8_lossy(&request[..length])).to_string();
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
            let _ = stream.write_all((head + &body).as_bytes());
        }
    });
    address
}

#[test]
fn different_nodes_are_reported_with_the_first_key() {
    // `YQ==` is a, `Yg==` is b.
    let nodes = [fake_node("n1", "e", &["Yg==", "YQ=="]), fake_node("n2", "e", &["Yg==", "YQ=="])];
    let report = verify(&nodes, None, Duration::ZERO).unwrap();
    assert!(report.is_equal());

    let nodes = [nodes[0].clone(), fake_node("n3", "f", &["Yg=="])];
    let report = verify(&nodes, None, Duration::ZERO).unwrap();
    assert!(!report.is_equal());
    let TableResult::Different { first: Some(first) } = &report.tables["carts"] else {
        panic!("{:?}", report.tables);
    };
    assert_eq!((first.key.as_str(), first.certain), ("YQ==", true));
    let checksums: Vec<Option<&str>> = first.nodes.values().map(Option::as_deref).collect();
    assert_eq!(checksums, [Some("e0"), None]);
}

#[test]
fn the_result_is_equal_only_if_every_node_was_compared() {
    let mut report = report();
    report.tables.retain(|_, result| matches!(result, TableResult::Equal { .. }));
    assert!(!report.is_equal());
    assert!(report.render(false).starts_with("equal on n1, n2, but some nodes could not"));
    report.left_out.clear();
    assert!(report.is_equal());
    assert!(report.render(false).starts_with("equal: 1 table on n1, n2\n"));
}

#[test]
fn an_unknown_table_is_refused_with_the_list_of_known_ones() {
    let tables: BTreeSet<String> = ["a".to_owned(), "b".to_owned()].into();
    assert_eq!(select_tables(tables.clone(), Some("a")).unwrap().len(), 1);
    let error = select_tables(tables, Some("c")).unwrap_err().to_string();
    assert_eq!(error, "no node has a table c. The tables are: a, b");
}
