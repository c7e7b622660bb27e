//! A few seeds, and the proof that a seed decides everything.

use std::process::Command;
use std::thread;

/// Short runs of three nodes: cuts, power cuts, freezes and changes of tables.
const SEEDS: [u64; 2] = [14, 154];

/// Plays a seed, which must pass, and returns the digest of all its bytes.
fn digest(seed: u64) -> String {
    let run = Command::new(env!("CARGO_BIN_EXE_tombolo-nodesim"))
        .args(["--first", &seed.to_string(), "--seeds", "1"])
        .output()
        .unwrap();
    let output = String::from_utf8(run.stdout).unwrap();
    assert!(run.status.success(), "{output}");
    let digest = output.lines().find_map(|line| line.strip_prefix("digest of all bytes: "));
    digest.unwrap().to_owned()
}

#[test]
fn the_same_seed_gives_the_same_bytes_on_every_socket_and_disk() {
    // Both runs of a seed share the time, or a busy machine would end the test.
    let twice = |seed| [(); 2].map(|()| thread::spawn(move || digest(seed)));
    let digests = SEEDS.map(|seed| twice(seed).map(|run| run.join().unwrap()));
    for (seed, [first, second]) in SEEDS.iter().zip(&digests) {
        assert_eq!(first, second, "seed {seed}");
    }
    assert_ne!(digests[0], digests[1]);
}

/// In this seed, a short loss of packets kills the data and control connections to a follower.
/// The connection for published messages survives, and carries a few bytes now and then.
#[test]
fn no_client_waits_for_a_peer_that_is_heard_only_through_published_messages() {
    digest(5_400_230);
}

/// In this seed, the first script creates the table of scripts, and a node is frozen just after it
/// has announced that table.
#[test]
fn a_new_table_does_not_wait_for_a_peer_that_froze_during_its_initial_sync() {
    digest(5_600_336);
}

/// In this seed, the disk of the Raft leader hangs while the leader has no link to one of the other
/// two voters. Those two reach each other, and must elect a new leader.
#[test]
fn a_leader_whose_disk_hangs_makes_way_for_a_voter_that_it_cannot_reach() {
    digest(7_510_379);
}

/// In this seed, the writes of a node reach the other side of its site through another site, before
/// the two sides link. The node's clients must not wait for the large merge that follows.
#[test]
fn a_node_that_has_written_during_a_partition_does_not_wait_for_the_merge() {
    digest(7_511_127);
}

/// In this seed, a node that was frozen creates a table, and then finds a strict table of that name
/// in the part of the log that it has missed. The strict table was dropped long ago. The create
/// must succeed, and the peers must not wait for the replica that the node has removed meanwhile.
#[test]
fn nodes_converge_after_one_has_removed_a_table_for_a_strict_table() {
    digest(7_523_294);
}

/// In these seeds, a small table changes its leader while a large table syncs over a thin link.
#[test]
fn no_client_waits_for_the_sync_of_another_table() {
    for seed in ["3", "20"] {
        let run = Command::new(env!("CARGO_BIN_EXE_tombolo-nodesim"))
            .args(["--scene", "sides-merge", "--first", seed, "--seeds", "1"])
            .output()
            .unwrap();
        assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stdout));
    }
}
