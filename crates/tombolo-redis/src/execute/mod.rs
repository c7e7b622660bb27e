//! The one executor of commands, and the calls that carry commands to the leader.

mod answer;
mod call;
mod executor;
mod header;
mod host;
mod notes;
mod portions;

pub use answer::{Answer, Ended, Replies};
pub use call::{Call, PIPELINE_REPLIES, PROCEDURE, serve};
pub use executor::execute;
pub use header::{Header, Source};
pub use host::Host;
pub use notes::{Called, Message, Notes, Refusal};
pub use portions::Portions;
