//! Paths whose links keep breaking.

use crate::scenario;

/// On a path that drops large messages, every new link comes up and then breaks.
#[test]
fn nobody_waits_for_a_peer_whose_links_keep_breaking_until_it_has_caught_up() {
    scenario(
        3,
        "start all
         link all
         wait 60
         cut 0 1
         wait 20
         heal 0 1
         link 0 1
         wait 20
         cut 0 1
         wait 20
         put 0 a large
         heal 0 1
         link 0 1
         delay 0 1 messages 200
         delay 0 1 ops 200
         drain
         put 0 b small
         drain
         acked 0
         expect 1 b -
         wait 600
         expect 1 a large
         expect 1 b small
         delay 0 1 ops 100
         put 0 c later
         drain
         waiting 0              # it is waited for again
         wait 200
         acked 0
         settle",
    );
}

#[test]
fn where_all_links_keep_breaking_writers_wait_for_a_peer_that_has_caught_up() {
    scenario(
        2,
        "start all
         link 0 1
         wait 60
         cut 0 1
         wait 20
         heal 0 1
         link 0 1
         wait 20
         cut 0 1
         wait 20
         heal 0 1
         link 0 1
         wait 60                # with another peer, this one would count as flapping for longer
         delay 0 1 ops 50
         put 0 a v
         drain
         waiting 0
         wait 100
         acked 0
         expect 1 a v
         settle",
    );
}
