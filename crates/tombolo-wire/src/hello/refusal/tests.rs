//! Texts of the refusals.

use super::*;

#[track_caller]
fn says(refusal: Refusal, text: &str) {
    assert_eq!(refusal.to_string(), text);
}

#[test]
fn not_tombolo() {
    says(
        Refusal::NotTombolo,
        "the other side does not speak Tombolo's node protocol: use the address given as \
         --listen of a Tombolo node (Redis clients use --resp)",
    );
}

#[test]
fn another_protocol() {
    says(
        Refusal::Protocol { ours: 17, theirs: 18 },
        "the protocol versions differ: the refusing node speaks 17, the refused node 18; upgrade \
         the node with the lower version, release by release, with `tombolo upgrade finish` after \
         each",
    );
}

#[test]
fn a_release_before_0_4_0_on_either_side_is_advised_to_use_a_backup() {
    for (ours, theirs) in [(17, 15), (17, 16), (16, 17)] {
        let text = Refusal::Protocol { ours, theirs }.to_string();
        assert!(text.ends_with(crate::hello::MOVE_DATA_BY_BACKUP), "{text}");
    }
}

#[test]
fn another_cluster_without_control_characters_in_the_log() {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    says(
        Refusal::Cluster { ours: names(&["shop", "prod"]), theirs: names(&["test\n"]) },
        "no cluster name in common: the refusing node belongs to \"shop\", \"prod\", the refused \
         node to \"test\\n\"; start both with the same cluster name (--cluster-name, or \
         NodeBuilder::cluster_name in Rust), or do not let them join or discover each other",
    );
}

#[test]
fn another_secret() {
    says(
        Refusal::Secret,
        "no secret in common: start both nodes with the same cluster secret (--secret, or \
         NodeBuilder::secret in Rust); to change the secret of a running cluster, every node \
         must accept both the old and the new secret for a while",
    );
}

#[test]
fn no_certificate() {
    says(
        Refusal::Certificate,
        "the refusing node accepts only certificates, and no secret: start the refused node with \
         --link-cert, --link-key and --link-ca (NodeBuilder::certificate in Rust)",
    );
}

#[test]
fn a_name_that_is_taken() {
    let taken = Refusal::NameTaken {
        name: "n1".to_owned(),
        started: 951_782_399_000_000,
        address: "10.0.0.7:7381".to_owned(),
        last_seen_millis_ago: 120,
    };
    says(
        taken,
        "the name \"n1\" is taken by a node at \"10.0.0.7:7381\" that started at 2000-02-28 \
         23:59:59 UTC and was last seen 120 ms ago: give the refused node another name (--name, \
         or NodeBuilder::name in Rust), or stop the other node",
    );
}

#[test]
fn superseded() {
    says(
        Refusal::Superseded { name: "n1".to_owned(), by: 1_796_083_200_000_000 },
        "a newer process with the name \"n1\" is known, started at 2026-12-01 00:00:00 UTC: the \
         refused node must stop; restart it if it is the one that should keep the name",
    );
}

#[test]
fn a_clock_behind_or_ahead() {
    says(
        Refusal::ClockDrift { millis: 5_000, ahead: false, max: 1_000 },
        "the refused node's clock is 5000 ms behind the refusing node's, and at most 1000 ms \
         are allowed: set the clocks of both machines (run NTP)",
    );
    says(
        Refusal::ClockDrift { millis: 5_000, ahead: true, max: 1_000 },
        "the refused node's clock is 5000 ms ahead of the refusing node's, and at most 1000 ms \
         are allowed: set the clocks of both machines (run NTP)",
    );
}

#[test]
fn oneself() {
    says(
        Refusal::OneSelf,
        "the address belongs to the connecting node itself: nothing to do, the node skips its own \
         address from now on",
    );
}

#[test]
fn a_cut_and_a_second_link() {
    says(
        Refusal::Cut,
        "fault injection has cut the link between these two nodes: end it with POST \
         /api/v1/fault-injection/heal on the refusing node",
    );
    says(
        Refusal::AlreadyLinked,
        "the two nodes are linked by another connection already: nothing to do",
    );
}

#[test]
fn frames_that_are_too_large_or_cannot_be_read() {
    says(
        Refusal::TooLarge { length: 2_000_000, limit: 1_048_576 },
        "a frame of the handshake has 2000000 bytes and at most 1048576 are allowed: run the \
         same release of Tombolo on both nodes",
    );
    says(
        Refusal::Garbled { what: "hello: name".to_owned() },
        "the handshake could not be read (hello: name): run the same release of Tombolo on \
         both nodes",
    );
}

#[test]
fn a_time_is_formatted_as_a_date() {
    assert_eq!(utc(0), "1970-01-01 00:00:00 UTC");
    assert_eq!(utc(951_782_400_000_000), "2000-02-29 00:00:00 UTC");
    assert_eq!(utc(4_107_542_399_999_999), "2100-02-28 23:59:59 UTC");
    assert_eq!(utc(4_107_542_400_000_000), "2100-03-01 00:00:00 UTC");
    assert!(utc(u64::MAX).ends_with("UTC"));
}
