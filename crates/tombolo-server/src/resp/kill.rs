//! SCRIPT KILL: a message on a private topic, to which every long script on any node listens.

use std::cell::{Cell, RefCell};

use tombolo_node::{Node, Subscriber};

const TOPIC: &[u8] = b"\0tombolo:kill";

/// Bytes of messages that may wait for a script. More end it, too.
const UNREAD: usize = 4_096;

/// Ends the scripts that run on any linked node. Returns false if there is none.
pub(crate) fn kill_scripts(node: &Node) -> bool {
    node.publish(TOPIC, b"").is_ok_and(|scripts| scripts > 0)
}

/// The ear of a script. It subscribes at its first use, which most scripts do not live to see.
#[derive(Default)]
pub(crate) struct Kill {
    subscriber: RefCell<Option<Subscriber>>,
    came: Cell<bool>,
}

impl Kill {
    /// Returns true if SCRIPT KILL was sent since the first call.
    pub(crate) fn has_come(&self, node: &Node) -> bool {
        let mut subscriber = self.subscriber.borrow_mut();
        let subscriber = subscriber.get_or_insert_with(|| node.subscriber(UNREAD));
        // A node without room for the subscription is asked again at the next call.
        let _ = subscriber.subscribe(TOPIC);
        self.came.set(self.came() || subscriber.try_next().is_some() || subscriber.is_cut_off());
        self.came()
    }

    /// Returns what [`Kill::has_come`] has returned last.
    pub(crate) fn came(&self) -> bool {
        self.came.get()
    }
}
