//! The steps of the model, as values.

/// One step of the model. Each node is identified by its index, which survives restarts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// A node writes or deletes a key.
    Write {
        /// The node that writes.
        at: usize,
        /// The key.
        key: u8,
        /// The kind of operation: a write or a delete.
        kind: Kind,
        /// True if the writer's clock is ahead of all others.
        fast: bool,
    },
    /// A node writes the resolution for stable siblings, as the leader does.
    Resolve {
        /// The node that considers itself the leader.
        at: usize,
        /// The key.
        key: u8,
        /// Resolution: a value or a delete.
        kind: Kind,
    },
    /// The first message in a queue arrives.
    Deliver {
        /// The node that sent the message.
        from: usize,
        /// The node that receives the message.
        to: usize,
    },
    /// The responder of a sync processes one key.
    Scan {
        /// The node that responds to the sync.
        at: usize,
        /// The node that requested the sync.
        requester: usize,
        /// The key.
        key: u8,
    },
    /// The responder has processed all keys and sends the end of its response.
    EndScan {
        /// The node that responds to the sync.
        at: usize,
        /// The node that requested the sync.
        requester: usize,
    },
    /// The requester completes a sync, and advances its `seen`.
    AdvanceSeen {
        /// The node that requested the sync.
        at: usize,
        /// The node that responded to the sync.
        from: usize,
    },
    /// A node starts a sync without a cause, as it may at any time.
    RequestSync {
        /// The node that requests the sync.
        at: usize,
        /// The node that is to respond to the sync.
        peer: usize,
    },
    /// A sync is interrupted.
    Cut {
        /// The node that requested the sync.
        requester: usize,
        /// The node that responds to the sync.
        responder: usize,
    },
    /// A send queue overflows, and its ops are dropped.
    Drop {
        /// The node whose send queue overflows.
        from: usize,
        /// The node that the ops were meant for.
        to: usize,
    },
    /// A link comes up.
    Link {
        /// Index of the pair of nodes.
        pair: usize,
    },
    /// A link goes down.
    Break {
        /// Index of the pair of nodes.
        pair: usize,
    },
    /// A process crashes.
    Crash {
        /// Index of the node whose process crashes.
        node_index: usize,
    },
    /// A process starts with empty memory.
    Restart {
        /// Index of the node that restarts.
        node_index: usize,
    },
    /// A node gossips its version vector to another node. This is called a *report*.
    Report {
        /// The node that sends the report.
        from: usize,
        /// The node that receives the report.
        to: usize,
    },
    /// A node drops a stable tombstone.
    DropTombstone {
        /// The node that drops the tombstone.
        at: usize,
        /// Index of the tombstone's dot.
        index: u8,
    },
}

/// Kind of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Kind {
    /// The dot has not been written yet.
    #[default]
    Unwritten,
    /// A write.
    Put,
    /// A delete.
    Delete,
}
