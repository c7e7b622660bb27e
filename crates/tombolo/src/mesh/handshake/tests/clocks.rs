//! Handshakes of nodes whose clocks differ.

use super::*;

/// A node whose clock is ahead.
fn fast(local: Local) -> Local {
    Local { clock: || clock().plus(3_000), ..local }
}

#[tokio::test]
async fn clocks_too_far_apart_are_refused_whichever_side_dials() {
    let good = local("a");
    let fast = fast(local("b"));
    for (dialer, acceptor) in [(&good, &fast), (&fast, &good)] {
        let (dialling, accepting) = shake(dialer, acceptor).await;
        for (node, outcome) in [(dialer, dialling), (acceptor, accepting)] {
            // The refusal describes the clock of the refused side.
            let (refusal, refused) = match outcome {
                Err(HandshakeError::Refused { refusal, .. }) => (refusal, "the peer"),
                Err(HandshakeError::RefusedByPeer { refusal, proved: true, .. }) => {
                    (refusal, "this node")
                }
                other => panic!("{other:?}"),
            };
            let Refusal::ClockDrift { millis, ahead, max: 1_000 } = refusal else { panic!() };
            assert!((2_500..=3_000).contains(&millis), "{millis} ms");
            assert_eq!(ahead, (node.id == good.id) == (refused == "the peer"));
        }
    }
}

#[tokio::test]
async fn the_clock_of_a_stranger_is_not_judged() {
    let node = with_secrets("a", "hush");
    let stranger = fast(with_secrets("b", "guess"));
    for (dialer, acceptor) in [(&node, &stranger), (&stranger, &node)] {
        let (dialling, accepting) = shake(dialer, acceptor).await;
        for outcome in [dialling, accepting] {
            assert_eq!(outcome.unwrap_err().refusal(), Some(&Refusal::Secret));
        }
    }
}

#[tokio::test]
async fn nobody_is_refused_for_a_handshake_that_was_held_up() {
    let strict = |name| Local { max_drift: 50, ..local(name) };
    // A slow connection can hide a difference that is larger than allowed. The next link detects
    // it.
    for clock in [clock, || clock().plus(100), || Millis(clock().0 - 100)] {
        let a = strict("a");
        let b = Local { clock, ..strict("b") };
        let (dialled, accepted, ..) = relayed(Duration::from_millis(150)).await;
        let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit_all(&b)).await;
        assert!(accepting.is_ok(), "{accepting:?}");
        assert!(dialling.is_ok(), "{dialling:?}");
    }
}
