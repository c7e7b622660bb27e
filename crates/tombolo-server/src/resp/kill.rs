//! SCRIPT KILL: a message on a private topic, to which every long script on any node listens.

use std::cell::{Cell, RefCell};

use tombolo::{Node, Subscriber};

const KILL_TOPIC: &[u8] = b"\0tombolo:kill";

/// Bytes of messages that may wait for a script. More end it, too.
const MAX_UNREAD_KILL_BYTES: usize = 4_096;

/// Ends the scripts that run on any linked node. Returns false if there is none.
pub(crate) fn kill_scripts(node: &Node) -> bool {
    node.publish(KILL_TOPIC, b"").is_ok_and(|scripts| scripts > 0)
}

/// The ear of a script. It subscribes at its first use, which most scripts do not live to see.
#[derive(Default)]
pub(crate) struct KillSignal {
    subscriber: RefCell<Option<Subscriber>>,
    was_killed: Cell<bool>,
}

impl KillSignal {
    /// Returns true if SCRIPT KILL was sent since the first call.
    pub(crate) fn poll_killed(&self, node: &Node) -> bool {
        let mut subscriber = self.subscriber.borrow_mut();
        let subscriber = subscriber.get_or_insert_with(|| node.subscriber(MAX_UNREAD_KILL_BYTES));
        // A node without room for the subscription is asked again at the next call.
        let _ = subscriber.subscribe(KILL_TOPIC);
        self.was_killed
            .set(self.was_killed() || subscriber.try_next().is_some() || subscriber.is_cut_off());
        self.was_killed()
    }

    /// Returns what [`KillSignal::poll_killed`] has returned last.
    pub(crate) fn was_killed(&self) -> bool {
        self.was_killed.get()
    }
}
