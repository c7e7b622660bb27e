//! The user that the requests of this process come from.

use std::sync::OnceLock;

/// Heading in `--help` of the flags that select a node and log in to it.
pub(crate) const CONNECTION: &str = "Connecting to a node";

/// User name that this process sends with its requests.
static USER: OnceLock<String> = OnceLock::new();

/// Chooses the user that all requests of this process come from.
pub fn log_in_as(user: Option<String>) {
    if let Some(user) = user {
        // Ignore the result: the command line is parsed once, so the user cannot be set already.
        let _ = USER.set(user);
    }
}

/// The user and its password, if one of them was given. The password comes from the variable
/// `TOMBOLO_PASSWORD`, because a flag would show it to other users of the machine.
pub fn credentials() -> Option<(&'static str, String)> {
    let password = std::env::var("TOMBOLO_PASSWORD").ok().filter(|it| !it.is_empty());
    let user = USER.get().map(String::as_str);
    // A request without credentials runs as `default`. So a given user is sent even without a
    // password, and the node refuses it if one is required.
    let is_given = user.is_some() || password.is_some();
    is_given.then(|| (user.unwrap_or("default"), password.unwrap_or_default()))
}
