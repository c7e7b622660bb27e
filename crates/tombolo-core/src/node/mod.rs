//! The node: members, links, declared tables, and which sync to start and when.
//!
//! Everything here is slow path. Ops and acknowledgements go straight between a link and its table.
//!
//! [`Node`] composes parts. Each part owns its fields, and uses only the groups above its own.

// Plain data.
mod event;
mod host;
mod settings;
mod view;

// The parts that most steps need.
mod attention;
mod catalog;
mod clocks;
mod dial;
mod join;
mod lag;
mod links;

mod context;

// The state of one table, and the rules for two declarations of it.
mod agreement;
mod catching_up;
mod filling;
mod leadership;
mod reports;
mod requests;

mod replication;
mod unresponsive;

// The parts that follow the replication, or start and stop it.
mod gossip;
mod hearsay;
mod hold;
mod leaders;
mod meeting;

mod membership;
mod merging;

mod logged;
mod machine;

pub use event::{DialResult, Effect, Event, Notice};
pub use host::{NewTable, TableHost};
pub use machine::Node;
pub use replication::{ResponseProgress, SyncWindow};
pub use settings::{BootstrapRule, Settings};
pub use view::{
    BlockedMergeView, LinkView, MemoryShortfall, TableView, UnreadyReason, UnsharedWrites,
};
