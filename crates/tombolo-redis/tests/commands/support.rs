//! A real table without a node around it, with a clock that only the test advances.
//!
//! [`Database::run`] executes one command, and returns its reply as text, with a space for each
//! line end. For example, `database.run("get k")` returns `"$1 v "`. Other methods run commands as
//! a pipeline or in `EXEC`, as the leader would.

use std::{collections::BTreeMap, convert::Infallible, sync::LazyLock};

use tombolo_core::{
    ConfigHistory, Consistency, Incarnation, Millis, OpRef, Table, TableConfig, TableLimits,
};
use tombolo_core::{Kind, OwnerDown, Store, SweepScope};
use tombolo_data::time::ClockOffset;
use tombolo_data::{
    Keyspace, MemoryPressure, Meter, Order, Outbox, TableRules, Transaction, Writer,
};
use tombolo_redis::{
    Call, CallHeader, CallResponse, CommandOutcome, CommandTable, Executed, Executor, ExecutorHost,
    SideEffects,
    protocol::{Command, Failure, ReplyBuffer, split_inline},
    serve,
    spec::{Route, Spec},
};
use tombolo_store::{ConcurrentStore, Reader, TableMemory};

pub static TABLE: LazyLock<CommandTable> = LazyLock::new(|| CommandTable::new([]));

/// The result of a blocking command that finds no element.
pub const NOTHING: &str = "nothing";

const ME: Incarnation = Incarnation(1);

const NOW: Millis = Millis(1_800_000_000_000);

pub fn command(line: &str) -> Command {
    split_inline(line.as_bytes()).expect(line).iter().map(Vec::as_slice).collect()
}

/// Returns the paragraphs of the corpus, which has every command on data.
pub fn paragraphs() -> impl Iterator<Item = Vec<&'static str>> {
    include_str!("corpus.txt").split("\n\n").skip(1).map(|text| text.lines().collect())
}

/// Returns a line of the corpus without the `!` that marks a failing command.
pub fn plain(line: &str) -> &str {
    line.trim_start_matches('!')
}

pub fn spec_of(line: &str) -> &'static Spec {
    TABLE.resolve(command(line).args()).unwrap().expect(line)
}

/// Writes any bytes as one argument of a command line.
pub fn quote(word: &[u8]) -> String {
    format!("\"{}\"", word.escape_ascii())
}

/// Shows a reply with a space for each line end.
pub fn show(reply: &[u8]) -> String {
    reply.iter().map(|byte| char::from(*byte)).collect::<String>().replace("\r\n", " ")
}

/// Returns the strings of a reply, which must have no spaces.
pub fn strings(reply: &str) -> Vec<&str> {
    reply.split_whitespace().filter(|word| !word.starts_with(['*', '$', '~', '%'])).collect()
}

struct NoPeers;

impl Outbox for NoPeers {
    fn add(&mut self, _: &OpRef<'_>) {}

    fn send(&mut self, _: u64, _: bool) {}
}

pub struct Database {
    table: Table<ConcurrentStore>,
    reader: Reader,
    keyspace: Keyspace,
    /// Memory limit of a transaction, in bytes.
    pub free_memory: usize,
    /// The memory pressure. A test panics if a commit is refused because of it.
    pub pressure: MemoryPressure,
    /// The time of the next command.
    pub now: Millis,
    /// The meter of the next transactions.
    pub meter: Option<Meter>,
    /// Number of transactions that have written.
    pub writes: usize,
    /// Number of those transactions that stayed direct until their commit.
    pub direct_writes: usize,
    /// True if commands run in staged transactions only.
    pub always_stages: bool,
}

impl Database {
    pub fn new() -> Database {
        Database::of(&TableConfig::database(Consistency::Eventual))
    }

    /// Returns an empty table with this configuration, whose only process is up.
    pub fn of(config: &TableConfig) -> Database {
        let order = match config.kind {
            Kind::Bag => tombolo_store::KeyOrder::Bag,
            _ => tombolo_store::KeyOrder::Hashed,
        };
        let (store, reader) = TableMemory::open(order, 0);
        reader.set_tracks_usage(true);
        let mut table =
            Table::new(ME, store, TableLimits::default(), config, ConfigHistory::default());
        table.set_owners((config.owner_down == OwnerDown::Hide).then(|| [ME].into()));
        Database {
            table,
            reader,
            keyspace: Keyspace::new(TableRules::of(config)),
            free_memory: usize::MAX,
            pressure: MemoryPressure::None,
            now: NOW,
            meter: None,
            writes: 0,
            direct_writes: 0,
            always_stages: false,
        }
    }

    /// Shows or hides the records that belong to the process, in a table with `owner_down=hide`.
    pub fn set_up(&mut self, is_up: bool) {
        self.table.set_owners(Some(is_up.then_some(ME).into_iter().collect()));
    }

    /// Runs one step of garbage collection. Returns true if the current pass has more to do.
    pub fn gc_step(&mut self) -> bool {
        self.table.gc(self.now, self.now, SweepScope::All)
    }

    /// Lets 100 seconds pass, removes the expired strings, and stops counting expired collections.
    pub fn notice_expiries(&mut self) {
        // One pass of the sweep visits only a part of the records.
        for _ in 0..100 {
            self.now = self.now.plus(1_000);
            while self.gc_step() {}
        }
        let mut after = Default::default();
        while self.writer(&mut NoPeers).notify_expiries(&mut after) {}
    }

    /// Sets the table's clock to be `millis` ahead of the cluster time. The table's own time stays
    /// the same, so the cluster time changes.
    pub fn set_clock_offset(&mut self, millis: i64) {
        self.keyspace
            .set_rules(TableRules { clock_offset: ClockOffset(millis), ..self.keyspace.rules() });
    }

    fn writer<'w>(&'w mut self, outbox: &'w mut NoPeers) -> Writer<'w, 'w, ConcurrentStore> {
        Writer {
            table: &mut self.table,
            keyspace: &mut self.keyspace,
            records: &self.reader,
            neighbours: &(),
            outbox,
            now: self.now,
            pressure: self.pressure,
            memory_limit: self.free_memory,
            has_stalled: false,
        }
    }

    /// Runs a transaction as the server does, so it edits its keys in place if it can. Returns true
    /// if it has written.
    fn commit<R>(&mut self, mut run: impl FnMut(&mut Transaction<'_>) -> R) -> (R, bool) {
        if self.always_stages {
            let before = self.writes;
            return (self.transact(run), self.writes > before);
        }
        let meter = self.meter.clone();
        let Ok(done) = self.writer(&mut NoPeers).transact(Order::Table, |transaction| {
            meter.iter().for_each(|meter| transaction.set_meter(meter.clone()));
            Ok::<_, Infallible>((run(transaction), transaction.is_direct()))
        });
        let ((result, is_direct), last) = done.unwrap();
        self.direct_writes += usize::from(is_direct && last.is_some());
        self.writes += usize::from(last.is_some());
        (result, last.is_some())
    }

    /// Runs a staged transaction, as the server runs a long command.
    pub fn transact<R>(&mut self, run: impl FnOnce(&mut Transaction<'_>) -> R) -> R {
        let meter = self.meter.clone();
        let mut outbox = NoPeers;
        let mut writer = self.writer(&mut outbox);
        let mut transaction = Transaction::optimistic(writer.records, writer.start());
        meter.into_iter().for_each(|meter| transaction.set_meter(meter));
        let result = run(&mut transaction);
        transaction.build_pages(ME);
        let last = writer.commit(transaction.finish(), Order::Table).unwrap();
        self.writes += usize::from(last.is_some());
        result
    }

    /// Executes a command alone, and returns its reply. Checks that a command whose route is `Read`
    /// writes nothing.
    pub fn execute(&mut self, header: &CallHeader<'_>, line: &str) -> String {
        let command = command(line);
        let args = command.args();
        let spec = spec_of(line);
        assert!(spec.accepts_arity(args.len()), "{line}");
        let mut reply = ReplyBuffer::new(header.protocol);
        let (done, has_written) = self.commit(|at| {
            reply.truncate(0);
            // The server drops the transaction of a command that fails.
            at.attempt(|at| {
                Executor::new(&ExecutorHost::new(&TABLE), header)
                    .execute(at, spec, args, &mut reply)
            })
        });
        assert!(!has_written || spec.route(args) != Route::Read, "{line}");
        match done {
            Ok(Executed::Replied) => {}
            Ok(Executed::WouldBlock) => reply.raw(NOTHING.as_bytes()),
            Err(failure) => reply.error_bytes(&failure.to_bytes()),
        }
        show(reply.bytes())
    }

    pub fn run(&mut self, line: &str) -> String {
        self.execute(&CallHeader::default(), line)
    }

    /// Executes commands as the leader does, and returns their replies.
    pub fn call(
        &mut self,
        header: &CallHeader<'_>,
        lines: &[&str],
    ) -> Result<(Vec<String>, SideEffects), Failure> {
        let mut call = Call::new(header);
        lines.iter().for_each(|line| call.push(command(line).args()));
        let (response, _) = self.commit(|at| serve(at, &ExecutorHost::new(&TABLE), call.bytes()));
        let CallResponse { replies, side_effects } = CallResponse::parse(&response)?;
        let replies = replies.map(|ended| match ended {
            CommandOutcome::Replied(reply) => show(reply),
            CommandOutcome::WouldBlock => NOTHING.to_owned(),
        });
        Ok((replies.collect(), side_effects))
    }

    /// Executes commands in EXEC, and returns their replies.
    pub fn exec(&mut self, lines: &[&str]) -> Vec<String> {
        self.call(&CallHeader::default().for_exec(), lines).unwrap().0
    }

    /// Checks the core's live dots and its count of records against the store. First frees the
    /// records that range tombstones have deleted.
    pub fn check_derived_state(&mut self) {
        while self.table.free_cleared() {}
        let origins = self.table.origins();
        let mut versions = 0;
        let mut values = 0;
        self.table.store().walk_all(&mut |record, entry| {
            assert!(origins.is_live(entry.dot), "{}", quote(record));
            assert!(entry.dot.seq <= self.table.last_written(), "{}", quote(record));
            versions += 1;
            values += usize::from(entry.value.is_some());
        });
        assert_eq!((origins.live_count(ME), self.table.len()), (versions, values));
        assert_eq!(self.reader.bytes() == 0, versions == 0);
    }

    /// Returns the key, the value and the expiry of every stored record, sorted by key. Each key
    /// and value follows its length, and `u64::MAX` stands for no value or no expiry.
    pub fn stored_records(&self) -> Vec<u8> {
        let mut records = BTreeMap::new();
        self.table.store().walk_all(&mut |key, entry| {
            let value_length = entry.value.map_or(u64::MAX, |value| value.len() as u64);
            let fields: [&[u8]; 5] = [
                &(key.len() as u64).to_be_bytes(),
                key,
                &value_length.to_be_bytes(),
                entry.value.unwrap_or_default(),
                &entry.expires.map_or(u64::MAX, |at| at.0).to_be_bytes(),
            ];
            records.insert(key.to_vec(), fields.concat());
        });
        records.into_values().flatten().collect()
    }

    /// Runs a staged transaction without committing it, and returns the call in which a follower
    /// would propose that transaction to its leader.
    pub fn propose(&mut self, run: impl FnOnce(&mut Transaction<'_>)) -> Vec<u8> {
        let mut outbox = NoPeers;
        let mut writer = self.writer(&mut outbox);
        let mut transaction = Transaction::optimistic(writer.records, writer.start().proposing());
        run(&mut transaction);
        tombolo_data::Call::of_proposal(transaction.finish(), &mut Vec::new()).encode().to_vec()
    }

    /// Returns the store's count of keys, which includes those that have expired.
    pub fn stored_keys(&self) -> usize {
        tombolo_data::Records::keys(&self.reader)
    }

    /// Returns the value and the expiry of every key.
    pub fn content(&mut self) -> BTreeMap<String, [String; 2]> {
        let mut keys = Vec::new();
        self.transact(|at| at.for_each_key(|key| keys.push(quote(key))));
        let describe = |key: String| {
            let value = ["dump", "pexpiretime"].map(|name| self.run(&format!("{name} {key}")));
            (key, value)
        };
        keys.into_iter().map(describe).collect()
    }
}
