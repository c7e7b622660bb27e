//! Reply modes that a client selects with CLIENT REPLY.

use tombolo_redis::protocol::Reply;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    #[default]
    All,
    /// No replies are sent until CLIENT REPLY ON.
    None,
    /// The reply to the next command is skipped.
    AllButNext,
    /// The reply to the current command is skipped.
    AllButThis,
}

impl ReplyMode {
    /// Notes that a command begins.
    #[inline]
    pub(crate) fn begin(&mut self) {
        if *self == ReplyMode::AllButNext {
            *self = ReplyMode::AllButThis;
        }
    }

    /// Notes that a command has ended. Removes its reply, which begins at `start`, if the client
    /// does not want it.
    #[inline]
    pub(crate) fn end(&mut self, reply: &mut Reply, start: usize) {
        // As in Redis, pushes are sent all the same, such as the confirmation of SUBSCRIBE.
        if *self != ReplyMode::All && !reply.has_pushed() {
            reply.truncate(start);
        }
        if *self == ReplyMode::AllButThis {
            *self = ReplyMode::All;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Reply, ReplyMode};

    #[test]
    fn a_client_gets_the_replies_that_it_wants() {
        let mut reply_mode = ReplyMode::default();
        let mut reply = Reply::default();
        let steps = [
            ("a", None),
            ("-", Some(ReplyMode::AllButNext)),
            ("-", None),
            ("b", None),
            ("-", Some(ReplyMode::None)),
            ("-", None),
            ("-", None),
            ("c", Some(ReplyMode::All)),
            ("-", Some(ReplyMode::AllButNext)),
            ("d", Some(ReplyMode::All)),
            ("e", None),
        ];
        for (text, change) in steps {
            reply_mode.begin();
            let start = reply.len();
            reply.simple(text);
            reply_mode = change.unwrap_or(reply_mode);
            reply_mode.end(&mut reply, start);
        }
        assert_eq!(reply.bytes(), b"+a\r\n+b\r\n+c\r\n+d\r\n+e\r\n");
    }
}
