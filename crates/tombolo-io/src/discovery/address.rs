//! The syntax check of a `HOST:PORT` address, which all backends share.
//!
//! Addresses come from files, flags and databases that people edit. A mistake such as
//! `10.0.0.256:7381` or `::1:7381` would otherwise appear only later, as a failed connection.
//! [`check_address`] refuses it at once, with an error that says what to write instead.

use std::net::{Ipv4Addr, SocketAddrV6};

/// Longest name in the DNS, in bytes.
const MAX_NAME_BYTES: usize = 253;
/// Longest label of a name, that is, the part between two dots, in bytes.
const MAX_LABEL_BYTES: usize = 63;

/// Checks that `address` is `HOST:PORT`: a name or an IPv4 address, or an IPv6 address in
/// brackets, and a port from 1 to 65535. Nothing is resolved.
///
/// # Errors
///
/// [`AddressError`], which says what is wrong, and what is accepted instead.
///
/// ```
/// use tombolo_io::discovery::check_address;
///
/// assert!(check_address("node-1.example:7381").is_ok());
/// assert!(check_address("[::1]:7381").is_ok());
/// assert!(check_address("::1:7381").is_err());
/// ```
pub fn check_address(address: &str) -> Result<(), AddressError> {
    let owned = || address.to_owned();
    if address.starts_with('[') {
        return check_bracketed(address);
    }
    let (host, port) =
        address.rsplit_once(':').ok_or_else(|| AddressError::NoPort { address: owned() })?;
    // Without brackets `::1:7381` could also be an address without a port.
    if host.contains(':') {
        return Err(AddressError::NoBrackets { address: owned() });
    }
    check_port(address, port)?;
    if is_ipv4(host) || is_name(host) {
        Ok(())
    } else {
        Err(AddressError::WrongHost { address: owned(), host: host.to_owned() })
    }
}

fn check_bracketed(address: &str) -> Result<(), AddressError> {
    let owned = || address.to_owned();
    // The caller has checked for the opening bracket, so slicing off one byte is safe.
    let Some((host, rest)) = address[1..].split_once(']') else {
        return Err(AddressError::WrongHost { address: owned(), host: owned() });
    };
    let port = rest.strip_prefix(':').ok_or_else(|| AddressError::NoPort { address: owned() })?;
    check_port(address, port)?;
    // The entire address is parsed, because only `SocketAddrV6` accepts a numeric zone as in
    // `[fe80::1%2]`.
    if address.parse::<SocketAddrV6>().is_ok() {
        Ok(())
    } else {
        Err(AddressError::WrongHost { address: owned(), host: format!("[{host}]") })
    }
}

fn check_port(address: &str, port: &str) -> Result<(), AddressError> {
    // `parse` alone would accept `+80`.
    let digits = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    match port.parse::<u16>() {
        // Port 0 lets the system choose one, which nobody could dial.
        Ok(1..) if digits => Ok(()),
        _ => Err(AddressError::WrongPort { address: address.to_owned(), port: port.to_owned() }),
    }
}

fn is_ipv4(host: &str) -> bool {
    host.parse::<Ipv4Addr>().is_ok()
}

/// Returns true if `host` can be a name in the DNS or in a hosts file. Underscores are accepted,
/// although no standard allows them in host names: container networks use such names.
fn is_name(host: &str) -> bool {
    // Ignore the trailing dot of a fully qualified name.
    let host = host.strip_suffix('.').unwrap_or(host);
    // A name whose last label has only digits is a mistyped IPv4 address, such as `10.0.0.256`.
    let last = host.rsplit('.').next().unwrap_or(host);
    host.len() <= MAX_NAME_BYTES
        && host.split('.').all(is_label)
        && !last.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_label(label: &str) -> bool {
    let bytes = label.as_bytes();
    (1..=MAX_LABEL_BYTES).contains(&bytes.len())
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Error for a text that is not an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The text has no colon, and so no port.
    #[error("`{address}` has no port. An address is HOST:PORT")]
    NoPort {
        /// The invalid address.
        address: String,
    },
    /// An IPv6 address has no brackets, so its end cannot be told from the port.
    #[error("`{address}` has more than one colon. Put an IPv6 address in brackets: [::1]:7381")]
    NoBrackets {
        /// The invalid address.
        address: String,
    },
    /// The port is not a number, or out of range.
    #[error("`{address}` has the port `{port}`. A port is a number from 1 to 65535")]
    WrongPort {
        /// The invalid address.
        address: String,
        /// The text that was given as the port.
        port: String,
    },
    /// The host is neither a name nor an IP address.
    #[error(
        "`{address}` has the host `{host}`. A host is a name, an IPv4 address, \
         or an IPv6 address in brackets"
    )]
    WrongHost {
        /// The invalid address.
        address: String,
        /// The text that was given as the host.
        host: String,
    },
    /// The text is not UTF-8.
    #[error("`{address}` is not UTF-8 text. An address is HOST:PORT")]
    NotText {
        /// The invalid address, with a replacement character for each invalid sequence.
        address: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_accepted() {
        let longest = format!("{}.{}:1", "a".repeat(MAX_LABEL_BYTES), "b".repeat(MAX_LABEL_BYTES));
        for address in [
            "localhost:7381",
            "node-1.example.org:1",
            "node-1.example.org.:65535",
            "my_service:7381",
            "4chan.example:80",
            "127.0.0.1:7381",
            "[::1]:7381",
            "[fd00:0:0:1::2]:7381",
            "[::ffff:10.0.0.1]:7381",
            "[fe80::1%2]:7381",
            &longest,
        ] {
            assert_eq!(check_address(address), Ok(()), "{address}");
        }
    }

    #[test]
    fn an_address_needs_a_port() {
        for address in ["", "localhost", "[::1]", "[::1]7381", "10.0.0.1"] {
            let error = check_address(address).unwrap_err();
            assert!(matches!(error, AddressError::NoPort { .. }), "{error}");
        }
    }

    #[test]
    fn a_port_is_a_number_in_range() {
        for port in ["", "0", "65536", "99999999999", "+80", "-1", "http", "80 ", "８０"] {
            for host in ["localhost", "[::1]"] {
                let address = format!("{host}:{port}");
                let expected =
                    AddressError::WrongPort { address: address.clone(), port: port.to_owned() };
                assert_eq!(check_address(&address), Err(expected));
            }
        }
    }

    #[test]
    fn an_ipv6_address_needs_brackets() {
        for address in ["::1:7381", "fd00::2", "a:b:1"] {
            let error = check_address(address).unwrap_err();
            assert!(matches!(error, AddressError::NoBrackets { .. }), "{error}");
        }
    }

    #[test]
    fn a_host_is_a_name_or_a_number() {
        let long_label = format!("{}:1", "a".repeat(MAX_LABEL_BYTES + 1));
        let long_name = format!("{}:1", "a.".repeat(MAX_NAME_BYTES / 2 + 1) + "a");
        for address in [
            ":7381",
            ".:7381",
            "a..b:7381",
            "-a:7381",
            "a-:7381",
            "a b:7381",
            "tcp//a:7381",
            "bücher.example:7381",
            "10.0.0.256:7381",
            "10.0.0:7381",
            "7381:7381",
            "[]:7381",
            "[localhost]:7381",
            "[127.0.0.1]:7381",
            "[::1:7381",
            "[::g]:7381",
            &long_label,
            &long_name,
        ] {
            let error = check_address(address).unwrap_err();
            assert!(matches!(error, AddressError::WrongHost { .. }), "{error}");
        }
    }

    #[test]
    fn messages_say_what_is_accepted() {
        let message = |address| check_address(address).unwrap_err().to_string();
        assert_eq!(message("a"), "`a` has no port. An address is HOST:PORT");
        assert_eq!(
            message("::1:7"),
            "`::1:7` has more than one colon. Put an IPv6 address in brackets: [::1]:7381"
        );
        assert_eq!(
            message("a b:7"),
            "`a b:7` has the host `a b`. A host is a name, an IPv4 address, \
             or an IPv6 address in brackets"
        );
    }
}
