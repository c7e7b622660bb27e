//! The one executor of commands, and the calls that carry commands to the leader.

mod answer;
mod call;
mod events;
mod executor;
mod header;
mod host;
mod manners;
mod notes;
mod portions;
mod waiters;

pub use answer::{Answer, Ended, Replies};
pub use call::{Call, PIPELINE_REPLIES, PROCEDURE, serve};
pub use events::notification;
pub use executor::Executor;
pub use header::{Header, Source};
pub use host::Host;
pub use manners::{Announces, Manners, Ticket, Yields};
pub use notes::{Called, Message, Notes, Refusal};
pub use portions::Portions;
pub use waiters::{Errand, Waiters};
