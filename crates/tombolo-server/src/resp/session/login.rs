//! The user of a connection.

use std::net::SocketAddr;
use std::sync::Arc;

use tombolo_redis::acl::User;

use crate::resp::acl::DEFAULT_USER;
use crate::resp::server::ServerState;

/// The user that a connection acts as.
pub(crate) struct Login {
    pub(crate) name: String,
    /// The [number](crate::resp::acl::user_number) under which the user has leases.
    pub(crate) number: u64,
    pub(crate) user: Arc<User>,
    /// False if the client still has to authenticate.
    pub(crate) is_authenticated: bool,
    /// Cached result of [`Login::needs_no_checks`], which every command would have to compute.
    pub(crate) is_unrestricted: bool,
    /// Generation of the cluster's users at which `user` was looked up.
    pub(super) generation: u64,
    /// Password that the client gave before this node knew the cluster's users. It is checked again
    /// once they are known. `Some(None)` if the client gave none.
    pub(super) early: Option<Option<Box<[u8]>>>,
}

impl Login {
    /// Login of a client that has not authenticated.
    pub(crate) fn new(server: &ServerState, client: SocketAddr) -> Login {
        // Check this before reading the users. If they become known in between, `refresh_user`
        // checks again.
        let early = (!server.users.are_known()).then_some(None);
        let generation = server.users.refresh();
        let user = server.users.default_user();
        let is_authenticated = server.admits(&user, None, client);
        let name = DEFAULT_USER.to_owned();
        let mut login = Login {
            name,
            number: 0,
            user,
            is_authenticated,
            is_unrestricted: false,
            generation,
            early,
        };
        login.is_unrestricted = login.needs_no_checks();
        login
    }

    /// True if the client may do everything, and its login will not be checked again.
    pub(super) fn needs_no_checks(&self) -> bool {
        self.is_authenticated && self.early.is_none() && self.user.is_unrestricted()
    }
}
