//! Commands and replies in the Redis protocol, version 2.

/// A command: its name and its arguments.
pub(crate) type Command = Vec<String>;

/// A reply to a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    Nil,
    Integer(i64),
    /// A status or a bulk string.
    Text(String),
    Array(Vec<Reply>),
    /// The first word of an error.
    Error(String),
}

/// Encodes a command as a client sends it.
pub(crate) fn encode(command: &[String]) -> Vec<u8> {
    let args = command.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len()));
    format!("*{}\r\n{}", command.len(), args.collect::<String>()).into_bytes()
}

impl Reply {
    /// Parses exactly one complete reply. Panics if the bytes are anything else.
    pub(crate) fn parse(bytes: &[u8]) -> Reply {
        let mut rest = str::from_utf8(bytes).expect("the clients write only text");
        let reply = Reply::take(&mut rest);
        assert!(rest.is_empty(), "{rest:?} follows the reply {reply:?}");
        reply
    }

    fn take(rest: &mut &str) -> Reply {
        let line = take_line(rest);
        let number = || line[1..].parse::<i64>().expect("a number");
        match &line[..1] {
            "+" => Reply::text(&line[1..]),
            "-" => Reply::Error(line[1..].split(' ').next().unwrap_or_default().to_string()),
            ":" => Reply::Integer(number()),
            "$" | "*" if number() < 0 => Reply::Nil,
            "$" => Reply::text(take_line(rest)),
            "*" => Reply::Array((0..number()).map(|_| Reply::take(rest)).collect()),
            _ => panic!("{line:?} begins no reply"),
        }
    }

    pub(crate) fn text(text: &str) -> Reply {
        Reply::Text(text.to_string())
    }

    /// Returns a count as a reply.
    pub(crate) fn count(count: impl Into<usize>) -> Reply {
        Reply::Integer(count.into() as i64)
    }

    /// Returns the texts of a reply: its own, or those of its elements.
    pub(crate) fn texts(self) -> Vec<String> {
        match self {
            Reply::Text(text) => vec![text],
            Reply::Array(elements) => elements.into_iter().flat_map(Reply::texts).collect(),
            other => panic!("{other:?} is no text"),
        }
    }

    /// Returns the time that a reply of `PEXPIRETIME` or `HPEXPIRETIME` names, if any.
    pub(crate) fn time(&self) -> Option<u64> {
        match self {
            Reply::Integer(-1) => None,
            Reply::Integer(time @ 0..) => Some(*time as u64),
            Reply::Array(one) if one.len() == 1 => one[0].time(),
            other => panic!("{other:?} is no expiry of something that exists"),
        }
    }
}

fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, after) = rest.split_once("\r\n").expect("a whole line");
    *rest = after;
    line
}
