//! The login of a session, and the check of its rights.

use std::sync::Arc;

use tokio::time::Instant;
use tombolo_node::RawTable;
use tombolo_redis::Refusal;
use tombolo_redis::acl::{Denied, Request, User};
use tombolo_redis::protocol::{Args, Failure};
use tombolo_redis::spec::{ADMIN, Spec, WHILE_JOINING};

use super::listening::Listens;
use super::login::Login;
use super::state::Session;
use crate::resp::acl::{DEFAULT_USER, log, user_number};
use crate::rights::{Rights, key_name_of};

impl Session {
    /// Authenticates the client as a user.
    pub(crate) fn log_in(
        &mut self,
        command: &[u8],
        name: &[u8],
        password: &[u8],
    ) -> Result<(), Failure> {
        let name = String::from_utf8_lossy(name).into_owned();
        let users = &self.shared.users;
        let early = (!users.are_known()).then(|| Some(password.into()));
        let admits =
            |user: &Arc<User>| self.shared.admits(user, Some(password), self.client.address);
        // Read the generation before the user. A change in between only causes another lookup.
        let generation = users.refresh();
        let Some(user) = users.find(&name).filter(admits) else {
            // Answer LOADING: the cluster may have this user, and clients do not retry after
            // WRONGPASS.
            if name != DEFAULT_USER && early.is_some() {
                return Err(Failure::Loading);
            }
            self.log_refusal("auth", self.context(), command, Some(name));
            return Err(Failure::WrongPassword);
        };
        let number = user_number(&name, user.id);
        self.login =
            Login { name, number, user, is_done: true, is_unrestricted: false, generation, early };
        self.login.is_unrestricted = self.login.needs_no_checks();
        self.note_user();
        self.shared.registry.authenticated(self.client.id);
        Ok(())
    }

    /// Records the user for CLIENT LIST, and for the end of a deleted user's connections.
    fn note_user(&mut self) {
        self.note_listener();
        let mut details = self.client.details();
        details.user.clone_from(&self.login.name);
        details.user_id = self.login.early.is_none().then_some(self.login.user.id);
    }

    /// Gives the subscriptions the present rights of the client.
    pub(crate) fn note_listener(&mut self) {
        let is_restricted = !self.login.is_unrestricted && self.listening.is_subscribed();
        let rights = || Box::new((Arc::clone(&self.shared), Arc::clone(&self.login.user)));
        self.listening.rights = is_restricted.then(rights);
    }

    /// Applies changes of the connection's user. Returns false if the connection must close,
    /// because the user was deleted or lost a subscribed channel.
    pub(crate) fn follows_user(&mut self) -> bool {
        let users = &self.shared.users;
        let early = self.login.early.clone();
        self.login.early.take_if(|_| users.are_known());
        // A client admitted before the users were known may have too many rights, so refresh them
        // now.
        let generation = if early.is_some() { users.refresh() } else { users.generation() };
        if generation == self.login.generation && early.is_none() {
            return true;
        }
        // A user that was deleted and created again is another one, whatever its name.
        let is_same = |user: &Arc<User>| user.id == self.login.user.id || early.is_some();
        let Some(user) = users.find(&self.login.name).filter(is_same) else { return false };
        if early.is_some() || !self.login.is_done {
            // The user may need another password in this cluster, or need none any more.
            let password = early.flatten();
            self.login.is_done =
                self.shared.admits(&user, password.as_deref(), self.client.address);
        }
        // An early login changes from the id in the ACL file to the id in the cluster.
        self.login.number = user_number(&self.login.name, user.id);
        self.login.user = user;
        self.login.is_unrestricted = self.login.needs_no_checks();
        self.note_user();
        // These would go on sending data to a client whose early login turned out to be wrong.
        if !self.login.is_done && (self.listening.is_subscribed() || self.tracking.is_some()) {
            return false;
        }
        let user = &self.login.user;
        let kinds = [(Listens::Channel, false), (Listens::Pattern, true), (Listens::Shard, false)];
        // Channel rights are checked only on SUBSCRIBE, so existing subscriptions are checked here.
        let may_hear = self.client.is_sentinel
            || kinds.iter().all(|(kind, is_pattern)| {
                self.listening.names(*kind).iter().all(|name| user.may_hear(name, *is_pattern))
            });
        // Until the connection has ended, every further call must give the same answer.
        if may_hear {
            self.login.generation = generation;
        }
        may_hear
    }

    /// Tests if the client may execute a command.
    pub(crate) fn permits(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), Denied> {
        // Most servers have only an unrestricted user, and should not pay for the check.
        // Rules are about the data, which the Sentinel port does not reach.
        if self.login.is_unrestricted || self.client.is_sentinel {
            return Ok(());
        }
        let (spec, args) = self.shared.commands.checked_as(spec, args);
        let database = |number| self.shared.table_name(number);
        self.login.user.check(&Request {
            spec,
            args,
            table: self.table.name(),
            database: &database,
        })
    }

    /// Returns true for a command on a strict table that a majority serves before this node has
    /// joined. That needs a majority in which no credentials were ever changed.
    fn is_served_early(&self, spec: &Spec) -> bool {
        self.table.is_strict()
            && !spec.has(ADMIN)
            && self.table.outage().is_none()
            && self.shared.users.are_as_configured()
    }

    /// Refuses a command that the client may not execute, and logs the refusal.
    pub(crate) fn authorize(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), Failure> {
        if !self.login.is_done {
            return Err(Failure::NotAuthenticated);
        }
        // The cluster may have revoked the credentials that this node still knows from its files.
        if self.login.early.is_some() && !spec.has(WHILE_JOINING) && !self.is_served_early(spec) {
            return Err(Failure::Loading);
        }
        self.permits(spec, args).map_err(|denied| {
            // The right may be on its way, and clients do not retry after NOPERM.
            if self.login.early.is_some() {
                return Failure::Loading;
            }
            let (spec, args) = self.shared.commands.checked_as(spec, args);
            let object = denied.object(spec, args);
            self.log_refusal(denied.reason(), self.context(), object, None);
            Failure::NoPermission(denied.text(&self.login.name, spec))
        })
    }

    /// Returns the client's rights on stored records.
    pub(crate) fn record_rights(&self) -> Rights<'_> {
        Rights { user: &self.login.user, node: &self.shared.node, commands: self.shared.commands }
    }

    /// Checks the current command, which names a stored record, on the key that this belongs to.
    pub(crate) fn authorize_record(&self, table: &RawTable, record: &[u8]) -> Result<(), Failure> {
        let key = key_name_of(table, record);
        self.record_rights().permit(self.spec(), Some(table.name()), Some(&key)).map_err(|denied| {
            self.log_refusal(denied.reason(), self.context(), &key, None);
            Failure::NoPermission(denied.text(&self.login.name, self.spec()))
        })
    }

    /// Checks that the client has any right in a numbered database.
    pub(crate) fn authorize_database(&self, number: u8) -> Result<(), Failure> {
        let database = |number| self.shared.table_name(number);
        let may_use = self.login.user.may_use(&database(number), &database);
        let refusal = || Denied::Database.text_in_script(&self.login.name, self.spec());
        if may_use { Ok(()) } else { Err(Failure::Other(refusal())) }
    }

    fn context(&self) -> log::Context {
        if self.queue.is_some() { log::Context::Multi } else { log::Context::TopLevel }
    }

    /// Notes that a script or an EXEC had a command that the client has no right to.
    pub(crate) fn was_refused(&self, Refusal { reason, object, is_of_script }: &Refusal) {
        let context = if *is_of_script { log::Context::Script } else { log::Context::Multi };
        let reasons = ["key", "channel", "database"];
        let known = reasons.into_iter().find(|known| known == reason);
        self.log_refusal(known.unwrap_or("command"), context, object, None);
    }

    /// Adds a refusal to ACL LOG. `user` is the name given in a failed login; `None` means the
    /// current user.
    fn log_refusal(
        &self,
        reason: &'static str,
        context: log::Context,
        object: &[u8],
        user: Option<String>,
    ) {
        // The entry names the current command.
        self.touch();
        self.shared.settings.refusals.add(log::Refusal {
            reason,
            context,
            object: object.to_vec(),
            user: user.unwrap_or_else(|| self.login.name.clone()),
            client: self.describe(),
            latest: Instant::now(),
        });
    }

    /// The rights of the client in the selected table, for the node that executes its transactions
    /// and scripts.
    pub(crate) fn rights(&self) -> Vec<u8> {
        let database = |number| self.shared.table_name(number);
        self.login.user.rights_in(self.table.name(), &database)
    }
}
