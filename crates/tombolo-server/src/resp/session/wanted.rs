//! Reply modes that a client selects with CLIENT REPLY.

use tombolo_redis::protocol::Reply;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Wanted {
    #[default]
    All,
    /// No replies are sent until CLIENT REPLY ON.
    None,
    /// The reply to the next command is skipped.
    AllButNext,
    /// The reply to the current command is skipped.
    AllButThis,
}

impl Wanted {
    /// Notes that a command begins.
    #[inline]
    pub(crate) fn begin(&mut self) {
        if *self == Wanted::AllButNext {
            *self = Wanted::AllButThis;
        }
    }

    /// Notes that a command has ended. Removes its reply, which begins at `start`, if the client
    /// does not want it.
    #[inline]
    pub(crate) fn end(&mut self, reply: &mut Reply, start: usize) {
        // As in Redis, pushes are sent all the same, such as the confirmation of SUBSCRIBE.
        if *self != Wanted::All && !reply.has_pushed() {
            reply.truncate(start);
        }
        if *self == Wanted::AllButThis {
            *self = Wanted::All;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Reply, Wanted};

    #[test]
    fn a_client_gets_the_replies_that_it_wants() {
        let mut wanted = Wanted::default();
        let mut reply = Reply::default();
        let steps = [
            ("a", None),
            ("-", Some(Wanted::AllButNext)),
            ("-", None),
            ("b", None),
            ("-", Some(Wanted::None)),
            ("-", None),
            ("-", None),
            ("c", Some(Wanted::All)),
            ("-", Some(Wanted::AllButNext)),
            ("d", Some(Wanted::All)),
            ("e", None),
        ];
        for (text, change) in steps {
            wanted.begin();
            let start = reply.len();
            reply.simple(text);
            wanted = change.unwrap_or(wanted);
            wanted.end(&mut reply, start);
        }
        assert_eq!(reply.bytes(), b"+a\r\n+b\r\n+c\r\n+d\r\n+e\r\n");
    }
}
