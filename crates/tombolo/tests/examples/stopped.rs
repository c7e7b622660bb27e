//! The examples that run until they are stopped shut down cleanly on SIGTERM and on Ctrl-C.

use crate::killed::check_job_of_ended_worker;
use crate::process::{ExampleProcess, command, three};

#[test]
fn the_peers_of_a_stopped_service_see_a_clean_shutdown() {
    for example in ["feature_flags", "job_queue", "lock", "presence", "rate_limiter", "sessions"] {
        let [mut a, mut b, mut c] = three(example);
        a.stop("TERM");
        c.after("a has shut down cleanly");
        b.stop("INT");
        c.after("b has shut down cleanly");
    }
}

#[test]
fn the_job_of_a_stopped_worker_is_done_by_another() {
    check_job_of_ended_worker(|mut worker| worker.stop("TERM"));
}

#[test]
fn the_cart_of_the_tutorial_survives_a_restart() {
    let page = include_str!("../../../../docs/tutorials/rust-service.md");
    assert!(page.contains(include_str!("../../examples/shop.rs")), "the page has another program");

    let directory = tempfile::tempdir().unwrap();
    for (item, cart, signal) in [
        ("tea", r#"{"tea"}"#, "TERM"),
        ("ink", r#"{"ink", "tea"}"#, "INT"),
        ("jam", r#"{"ink", "jam", "tea"}"#, "TERM"),
    ] {
        let mut start = command("shop");
        start.arg(item).current_dir(directory.path());
        let mut shop = ExampleProcess::start(start);
        assert_eq!(shop.after("cart: "), cart);
        shop.stop(signal);
        shop.after("shut down cleanly");
    }
}
